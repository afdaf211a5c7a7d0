//! Tests the homes of relative paths over several deploys.

use skep_common::project_volume::{FOLLOWED_LABEL, SENT_LABEL, lists_path};
use skep_proto::pb::{self, MountKind};

use super::{Files, options};
use crate::LocalFiles::{self, EmptyFile, File, Folder, Missing};
use crate::{LoadOptions, PathFacts, Stack, load};

/// The project folder, the services, and the client's files. Only folders in `/srv` are on the node.
type Deploy<'a> = (&'a str, &'a str, &'a [(&'a str, LocalFiles)]);

const DATA: &str = "shop_data-HASH";

/// Plays the deploys in order. `services` has the form `db ./a:/a ./b:/b; web ./c:/c`. A service
/// named `after` awaits the one named `job`.
fn play(deploys: &[Deploy<'_>], nodes: &[pb::NodeData]) -> Stack {
    let mut last: Option<Stack> = None;
    for (folder, services, local) in deploys {
        let service = |words: &str| {
            let (name, mounts) = words.split_once(' ').unwrap();
            let mounts = if mounts.starts_with('{') { mounts.to_owned() } else { mounts.replace(' ', ", ") };
            let order = if name == "after" { "job: {condition: service_completed_successfully}" } else { "" };
            format!("  {name}: {{image: a, volumes: [{mounts}], depends_on: {{{order}}}}}\n")
        };
        let text = format!("services:\n{}", services.split("; ").map(service).collect::<String>());
        let files = [("compose.yaml", text.as_str())];
        let moved = Moved(folder, Files(&files));
        let options = LoadOptions { working_directory: (*folder).to_owned(), ..options(&files) };
        let mut stack = load(&options, &moved).unwrap().stack(&moved).unwrap();
        let services: Vec<_> = last.into_iter().flat_map(|it| it.spec.services).filter_map(|it| it.spec).collect();
        let local = |path: &str| {
            local.iter().find(|(name, _)| crate::absolute_path(folder, name) == path).map_or(Missing, |it| it.1)
        };
        let facts = PathFacts {
            services: &services,
            nodes,
            is_on_node: folder.starts_with("/srv"),
            can_renew: true,
            local: &local,
            is_ignored: &|path| path.ends_with("/data"),
        };
        stack.remarks.notices = stack.place_paths(&facts);
        send(&mut stack);
        last = Some(stack);
    }
    last.unwrap()
}

struct Moved<'a>(&'a str, Files<'a>);

impl crate::ProjectFiles for Moved<'_> {
    fn read(&self, path: &str) -> std::io::Result<Vec<u8>> {
        self.1.read(&path.replacen(self.0, "/app", 1))
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        self.1.time_zone_rule(name)
    }
}

/// Replaces the mounts that travel, as the client does.
fn send(stack: &mut Stack) {
    for sent in &stack.project_mounts {
        let spec = stack.spec.services.iter_mut().flat_map(|it| &mut it.spec).find(|it| it.name == sent.service);
        let mounts = &mut spec.unwrap().task.as_mut().unwrap().container.as_mut().unwrap().mounts;
        let mount = mounts.iter_mut().find(|mount| mount.target == sent.target).unwrap();
        (mount.kind, mount.source, mount.bind) = (MountKind::Image.into(), format!("sent:{}", sent.source), None);
    }
}

/// Returns the sources of all mounts, with `HASH` for the end of a volume's name.
fn sources(stack: &Stack) -> String {
    let containers = stack.spec.services.iter().filter_map(|it| it.spec.as_ref()?.task.as_ref()?.container.as_ref());
    let text = |mount: &pb::Mount| match mount.kind() {
        MountKind::Volume => format!("{}HASH/{}", &mount.source[..mount.source.len() - 8], mount.subpath),
        _ => mount.source.clone(),
    };
    containers
        .flat_map(|it| &it.mounts)
        .map(|it| text(it).trim_end_matches('/').to_owned())
        .collect::<Vec<_>>()
        .join(" ")
}

#[track_caller]
fn check(table: &[(&[Deploy<'_>], &str)]) {
    for (deploys, expected) in table {
        assert_eq!(sources(&play(deploys, &[])), *expected, "{deploys:?}");
    }
}

#[test]
fn new_path_gets_its_home_from_the_client_and_its_files() {
    let copied = "db {type: bind, source: ./a.db, target: /d, x-skep: {send: true}}";
    check(&[
        (&[("/srv/r1", "db ./data:/d", &[("data", Folder)])], "/srv/r1/data"),
        (&[("/ann", "db ./data:/d", &[])], DATA),
        (&[("/ann/shop", "db ../data:/d /data:/e", &[])], "shop_data-HASH /data"),
        (&[("/ann", "db ./data:/d", &[("data", Folder)])], "shop_data-HASH sent:/ann/data"),
        (&[("/ann", "db ./init.sql:/i", &[("init.sql", File)])], "sent:/ann/init.sql"),
        (&[("/ann", "db ./acme:/i", &[("acme", EmptyFile)])], "shop_acme-HASH/skep-file sent:/ann/acme"),
        (&[("/ann", copied, &[("a.db", File)])], "shop_a-db-HASH/skep-file sent:/ann/a.db"),
        (&[("/ann", "db {type: bind, source: ./data, target: /d, x-skep: {send: false}}", &[])], "/ann/data"),
        (&[("/ann", "a ./data:/d:ro; b ./data/pg:/d", &[])], "shop_data-HASH shop_data-HASH/pg"),
    ]);
}

#[test]
fn path_of_the_node_stays_for_every_client() {
    let first: Deploy<'_> = ("/srv/r1", "db ./data:/d", &[]);
    check(&[
        (&[first, ("/srv/r2", "db ./data:/d", &[])], "/srv/r1/data"),
        (&[first, ("/ann", "db ./data:/d", &[("data", Folder)])], "/srv/r1/data"),
        (&[first, ("/ann", "renamed ./data:/other", &[])], "/srv/r1/data"),
        (&[first, ("/ann", "db ./data:/d ./data/pg:/e", &[])], "/srv/r1/data /srv/r1/data/pg"),
        (&[first, ("/ann", "db ./data:/d .:/all:ro", &[])], "/srv/r1/data /srv/r1"),
        (&[first, ("/ann", "db ./data2:/d", &[])], "shop_data2-HASH"),
        (&[first, ("/srv/r2", "db /srv/r2/data:/d", &[])], "/srv/r2/data"),
        (&[("/srv/r1", "db ./old/data:/d", &[]), first], "/srv/r1/data"),
        (&[("/ann", "a /mnt/data:/d", &[]), ("/ann", "a /mnt/data:/d; b ./data:/d", &[])], "/mnt/data shop_data-HASH"),
    ]);
}

#[test]
fn volume_stays_for_every_client() {
    let first: Deploy<'_> = ("/ann", "db ./data:/d", &[]);
    let seeded: Deploy<'_> = ("/ann", "db ./data:/d", &[("data", Folder)]);
    check(&[
        (&[first, ("/bob", "renamed ./data:/e", &[("data", Folder)])], DATA),
        (&[first, ("/srv/r1", "db ./data:/d", &[])], DATA),
        (&[first, ("/bob", "db ./data/pg:/d", &[])], "shop_data-HASH/pg"),
        (&[seeded, ("/bob", "db ./data:/d", &[("data", Folder)])], "shop_data-HASH sent:/ann/data"),
    ]);
}

#[test]
fn volume_that_only_awaited_jobs_mount_gets_the_files_of_each_deploy() {
    let folder: &[_] = &[("sql", Folder)];
    let once = "job {type: bind, source: ./sql, target: /s, x-skep: {send: true}}; after /x:/x";
    for (services, local, sender, is_renewed) in [
        ("job ./sql:/s; after /x:/x", folder, "/bob", true),
        ("job ./sql:/s; after /x:/x", &[][..], "/ann", true),
        ("job ./sql:/s; other /x:/x", folder, "/bob", false),
        ("job ./sql:/s; after ./sql:/s", folder, "/bob", false),
        ("job ./sql:/s; after ./sql/db:/s:ro", folder, "/bob", false),
        (once, folder, "/ann", false),
    ] {
        let stack = play(&[("/ann", services, folder), ("/bob", services, local)], &[]);
        let job = stack.container("job");
        assert_eq!(job.mounts[1].source, format!("sent:{sender}/sql"), "{services}");
        assert_eq!(lists_path(&job.labels, SENT_LABEL, "./sql"), is_renewed, "{services}");
    }
}

#[test]
fn volume_follows_a_folder_that_has_filled_it_unless_that_is_data() {
    let [all, src, data, none]: [&[_]; 4] = [&[(".", Folder)], &[("src", Folder)], &[("data", Folder)], &[]];
    let once = "web {type: bind, source: ./src, target: /s, x-skep: {send: true}}";
    for (first, second, seed, is_followed) in [
        (("web .:/code", all), ("web .:/code", all), Some("sent:/bob"), true),
        (("web ./src:/s", src), ("web ./src:/s", src), Some("sent:/bob/src"), true),
        (("web ./src:/s", src), ("web ./src:/s", none), Some("sent:/ann/src"), true),
        (("web ./src:/s", none), ("web ./src:/s", src), None, false),
        (("web ./src:/s", src), (once, src), Some("sent:/ann/src"), false),
        // Git ignores this folder.
        (("web ./data:/d", data), ("web ./data:/d", data), Some("sent:/ann/data"), false),
        (("web ./data:/d", data), ("web ./data:/d", none), Some("sent:/ann/data"), false),
    ] {
        let stack = play(&[("/ann", first.0, first.1), ("/bob", second.0, second.1)], &[]);
        let web = stack.container("web");
        let found = (web.mounts.get(1).map(|it| it.source.as_str()), web.labels.contains_key(FOLLOWED_LABEL));
        assert_eq!(found, (seed, is_followed), "{first:?}, then {second:?}");
    }
}

#[test]
fn data_in_a_project_keeps_its_tasks_and_a_covered_folder_is_not_sent() {
    let (services, all): (_, &[_]) =
        ("db ./data/pg:/d; web .:/app /app/node_modules ./data/pg:/app/data/pg", &[(".", Folder)]);
    let [first, second] = [1, 2].map(|count| play(&[("/ann", services, all), ("/bob", services, all)][..count], &[]));
    assert_eq!(first.container("db"), second.container("db"));
    assert_eq!(second.container("web").mounts.last().unwrap().source, "sent:/bob");
    assert_eq!(Vec::from_iter(second.covered_folders("/bob")), ["node_modules"]);
    let shared = play(&[("/ann", "web .:/app /app/node_modules; worker .:/app", all)], &[]);
    assert!(shared.covered_folders("/ann").is_empty());
}

#[test]
fn sent_file_never_becomes_a_folder_or_a_path() {
    let first: Deploy<'_> = ("/ann", "db ./a.ini:/i", &[("a.ini", File)]);
    check(&[
        (&[first, ("/bob", "db ./a.ini:/i", &[])], "sent:/bob/a.ini"),
        (&[first, ("/srv/r1", "db ./a.ini:/i", &[("a.ini", File)])], "sent:/srv/r1/a.ini"),
    ]);
}

#[test]
fn read_only_mount_gets_the_files_unless_a_node_may_have_data() {
    let (file, folder): (&[_], &[_]) = (&[("a", File)], &[("a", Folder)]);
    let [written, read]: [Deploy<'_>; 2] = [("/srv/r1", "db ./a:/a", folder), ("/ann", "db ./a:/a:ro", folder)];
    check(&[
        (&[("/ann", "db ./a:/a", folder), read], "sent:/ann/a"),
        (&[("/ann", "db ./a:/a", &[]), ("/ann", "db ./a:/a:ro", &[])], "shop_a-HASH"),
        (&[("/srv/r1", "db ./a:/a", file), ("/ann", "db ./a:/a:ro", file)], "sent:/ann/a"),
        (&[written, read, read], "/srv/r1/a"),
        (&[("/ann", "db /opt/a:/a:ro", &[]), read], "sent:/ann/a"),
    ]);
    let empty =
        pb::NodeData { paths: [("/srv/r1/a".to_owned(), pb::DataKind::Empty.into())].into(), ..Default::default() };
    assert_eq!(sources(&play(&[written, read], &[empty])), "sent:/ann/a");
}

#[test]
fn node_creates_no_folder_for_a_file() {
    let deploys: [Deploy<'_>; 2] = [("/srv/r1", "db ./a:/a", &[("a", File)]), ("/srv/r2", "db ./a:/a", &[])];
    assert_eq!(play(&deploys, &[]).container("db").mounts[0].bind, None);
}

#[test]
fn folder_above_a_volume_is_refused() {
    let stack = play(&[("/ann", "db ./data/pg:/d", &[]), ("/ann", "db ./data/pg:/d; backup ./data:/d:ro", &[])], &[]);
    assert!(stack.remarks.missing[0].message.starts_with("./data would not show the files of ./data/pg"));
}

#[test]
fn names_of_volumes_are_fixed_and_distinct() {
    let stack = play(&[("/ann", "db ./a/b:/1 ./a-b:/2 ./a_b:/3", &[])], &[]);
    let names: Vec<&str> = stack.container("db").mounts.iter().map(|mount| mount.source.as_str()).collect();
    assert_eq!(names, ["shop_a-b-906f2a18", "shop_a-b-886aa052", "shop_a-b-b0e61dc8"]);
}
