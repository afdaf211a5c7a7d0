//! Tests which specs would run two servers on the files of a database.

use skep_proto::model::{Mount, ServiceSpec};

use crate::fixture::replicated;
use skep_manager_swarm::data::overlap::new_overlap;

fn spec(image: &str, mount: &str, replicas: u32) -> ServiceSpec {
    let (source, target) = mount.split_once(':').unwrap();
    let mut spec = replicated(replicas);
    spec.task.container.image = image.into();
    spec.task.container.mounts = vec![Mount { source: source.into(), target: target.into(), ..Mount::default() }];
    spec
}

#[test]
fn only_two_tasks_on_the_files_of_an_unlocked_database_are_refused() {
    let postgres = |replicas, edit: fn(&mut ServiceSpec)| {
        let mut spec = spec("own/db:1", "pg:/var/lib/postgresql/data", replicas);
        edit(&mut spec);
        spec
    };
    let mut moved = spec("postgres", "pg:/srv", 2);
    moved.task.container.env.push("PGDATA=/srv/main".into());
    let table = [
        (postgres(1, |_| ()), false),
        (postgres(2, |_| ()), true),
        (postgres(1, |spec| spec.update.start_first = true), true),
        (postgres(2, |spec| spec.task.placement.max_replicas_per_node = Some(1)), false),
        (postgres(2, |spec| spec.task.container.mounts[0].read_only = true), false),
        (spec("postgres", "pg-{{.Task.Slot}}:/var/lib/postgresql", 3), false),
        (moved, true),
        (spec("example.com:5000/library/redis:7", "cache:/data", 2), true),
        (spec("redis/redis-stack-server", "cache:/data/", 2), true),
        (spec("bitnami/redis", "cache:/bitnami/redis/data", 2), true),
        (spec("couchdb:3", "docs:/opt/couchdb/data", 2), true),
        (spec("web", "uploads:/data", 3), false),
    ];
    for (spec, is_refused) in table {
        assert_eq!(new_overlap(&spec, None).is_some(), is_refused, "{spec:?}");
        assert_eq!(new_overlap(&spec, Some(&spec)), None);
    }
}
