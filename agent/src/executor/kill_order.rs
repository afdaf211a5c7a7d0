//! Decides which tasks the kernel kills first when the containers of a node run out of memory.
//!
//! The kernel adds a score to the thousandths of the memory that a process holds, and kills the highest. Builds have
//! 1000. No score is negative, because the programs of the machine must outlive every task.

use std::path::Path;

use skep_proto::model::data::{is_disposable, is_system_path};
use skep_proto::model::settings::ServiceSettings;

use crate::order::Template;

const WITHOUT_DATA: i32 = 900;

/// An application with uploads can leak as any other, and must not take its database along.
const WITH_DATA: i32 = 600;

const DATABASE: i32 = 0;

/// Returns the `oom_score_adj` of a task. `image_volumes` are the paths that its image declares.
pub(super) fn score(template: &Template, image_volumes: &[String]) -> i32 {
    let container = &template.spec.container;
    if container.oom_score_adj != 0 {
        return container.oom_score_adj;
    }
    let mounts = template.spec.writable_mounts().filter(|it| !is_system_path(Path::new(&it.source)));
    let paths = mounts.map(|it| &it.target).chain(image_volumes);
    let data = paths.filter(|path| {
        !ServiceSettings::of(&template.service_labels).is_cache(path) && !is_disposable(Path::new(path))
    });
    data.map(|path| if container.has_database_at(path) { DATABASE } else { WITH_DATA }).min().unwrap_or(WITHOUT_DATA)
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Mount, MountKind};

    use super::*;
    use crate::executor::container::tests::order;

    #[test]
    fn tasks_without_data_die_first_and_databases_last() {
        for (image, mounted, declared, label, written, expected) in [
            ("web", None, None, "", 0, 900),
            ("web", Some(("/var/run/docker.sock", "/docker.sock")), Some("/var/cache/nginx"), "", 0, 900),
            ("web", Some(("/srv/uploads", "/uploads")), None, "", 0, 600),
            ("mysql", Some(("/srv/db", "/var/lib/mysql")), Some("/backups"), "", 0, 0),
            ("redis:7", None, Some("/data"), "", 0, 0),
            ("redis:7", None, Some("/data"), "skep.cache", 0, 900),
            ("web", None, None, "", -5, -5),
        ] {
            let mut template = Template::clone(&order().template);
            template.service_labels.insert(label.to_owned(), "true".to_owned());
            let container = &mut template.spec.container;
            container.image = image.to_owned();
            container.oom_score_adj = written;
            container.mounts.extend(mounted.map(|(source, target): (&str, &str)| Mount {
                kind: MountKind::Bind(Default::default()),
                source: source.to_owned(),
                target: target.to_owned(),
                read_only: false,
                subpath: String::new(),
            }));
            assert_eq!(score(&template, &Vec::from_iter(declared.map(str::to_owned))), expected, "{image} {mounted:?}");
        }
    }
}
