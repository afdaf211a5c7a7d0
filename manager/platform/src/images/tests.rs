//! Tests what names mean, and which images stay in the cluster.

use prost::Message;
use skep_image_reference::ImageReference;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Moment, NodeRole, ObjectId, ObjectKind};
use skep_proto::pb::{self, ImageOrigin};

use super::meaning::NameLookup;
use super::owners::ImageUser;
use super::{records, removal, usage};
use crate::fixture::{World, node_id, replicated};
use skep_manager_state::store::Change;

fn digest(number: u128) -> String {
    format!("sha256:{number:064}")
}

fn put(world: &mut World, number: u128, tag: &str, origin: ImageOrigin) {
    let parts = Some(pb::ImageParts { digest: digest(number), manifests: vec![digest(number)], ..Default::default() });
    let tags = [(tag.to_owned(), pb::ImageTag { origin: origin.into(), named_at: 0 })].into();
    let image = pb::ImageContent { repository: "web".into(), parts, tags, ..Default::default() };
    world.apply(records::put(&world.state, image, ObjectId::new(number)));
}

#[test]
fn cleanup_keeps_pushed_tags_and_the_images_of_all_revisions() {
    let mut world = World::new(1);
    world.create_cluster(5);
    put(&mut world, 1, "pushed", ImageOrigin::Push);
    put(&mut world, 2, "pushed", ImageOrigin::Push);
    put(&mut world, 3, "pushed", ImageOrigin::Build);
    (4..=8).for_each(|number| put(&mut world, number, "built", ImageOrigin::Build));
    let service = world.create(replicated(0));
    world.update(service, |spec| spec.task.container.image = "manager:2378/web".into());
    (4..=6).for_each(|number| world.update(service, |spec| spec.task.container.image_digest = digest(number)));
    let mut spec = replicated(0);
    spec.task.container.image = format!("web@{}", digest(7));
    let snapshot = pb::StackSnapshot { services: vec![(&spec).into()] }.encode_to_vec().into();
    let added = vec![pb::StackRevision { number: 1, snapshot, ..Default::default() }];
    let change = Box::new(pb::StackChange { name: "shop".into(), added, ..Default::default() });
    world.apply(vec![Change::ChangeStack { id: ObjectId::new(99), if_version: 0, change }]);

    assert_eq!(usage::garbage(&world.state, Moment(0) + usage::GRACE).changes, []);
    world.apply(usage::garbage(&world.state, Moment(1) + usage::GRACE).changes);
    let left: Vec<u128> = records::all(&world.state).map(|(object, _)| object.id.bits()).collect();
    assert_eq!(left, [2, 4, 5, 6, 7]);
}

/// Returns a cluster with the manager n1 and the stack `redis`.
fn cluster() -> World {
    let mut world = World::new(1);
    world.create_cluster(5);
    world.edit_node(1, |node| node.role = NodeRole::Manager);
    let mut spec = replicated(0);
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), "redis".to_owned());
    world.create(spec);
    world
}

/// Reads `token STACK`, `admin STACK` or `admin`. Returns the stacks of the token, and the deployed stack.
fn caller(text: &str) -> (Vec<String>, &str) {
    let stack = text.split_once(' ').unwrap_or_default().1;
    (Vec::from_iter(text.starts_with("token").then(|| stack.to_owned())), stack)
}

/// Builds or pushes the image with this number as `REPOSITORY:latest`.
fn publish(world: &mut World, who: &str, origin: ImageOrigin, repository: &str, number: u8) {
    let (stacks, stack) = caller(who);
    let source =
        pb::ImageTag { origin: origin.into(), named_at: world.state.objects(ObjectKind::Image).count() as u64 };
    let name = pb::ImageName { tag: "latest".into(), source: Some(source), ..Default::default() };
    let id = digest(number.into());
    let blobs = [(id.clone(), 1)].into();
    let image = pb::ImageContent {
        repository: repository.into(),
        parts: Some(pb::ImageParts { digest: id.clone(), image_id: id.clone(), manifests: vec![id], blobs }),
        names: ImageUser { state: &world.state, stacks: &stacks }.own_names(stack, &name),
        tags: [(name.tag, source)].into(),
        hosts: vec!["manager:2378".into()],
        is_published: true,
        ..Default::default()
    };
    world.apply(records::put(&world.state, image, ObjectId::new(number.into())));
}

/// Returns the number of the image for a name: before its registry is asked, and if that gives none.
fn meaning(world: &World, who: &str, reference: &str, local: Option<pb::NodeImage>) -> [String; 2] {
    let (stacks, stack) = caller(who);
    let name = &ImageReference::parse(reference).unwrap();
    let scope = pb::ImageScope::Nodes.into();
    let asked =
        pb::ShareImageRequest { reference: reference.into(), stack: stack.into(), local, scope, ..Default::default() };
    [true, false].map(|precedes_registry| {
        let request = &pb::ShareImageRequest { precedes_registry, ..asked.clone() };
        let lookup =
            NameLookup { user: ImageUser { state: &world.state, stacks: &stacks }, request, name, asking: node_id(1) };
        match lookup.decide(&lookup.at_hand()) {
            Ok((_, reply)) => reply.digest.trim_start_matches("sha256:").trim_start_matches('0').to_owned(),
            Err(_) => "refused".to_owned(),
        }
    })
}

#[test]
fn build_or_push_changes_a_name_only_for_its_stack() {
    let mut world = cluster();
    publish(&mut world, "token redis", ImageOrigin::Build, "redis", 1);
    publish(&mut world, "token redis", ImageOrigin::Push, "redis/web", 2);
    publish(&mut world, "admin", ImageOrigin::Push, "nginx", 3);
    publish(&mut world, "admin test", ImageOrigin::Build, "app", 4);
    publish(&mut world, "admin live", ImageOrigin::Build, "app", 5);
    publish(&mut world, "admin live", ImageOrigin::Build, "reg.io/api", 6);
    for (who, name, expected) in [
        ("token redis", "redis", ["1", "1"]),
        ("admin Redis", "redis", ["1", "1"]),
        ("token redis", "docker.io/library/redis", ["", ""]),
        ("token pay", "redis", ["", ""]),
        ("admin pay", "redis", ["", ""]),
        ("admin", "redis", ["", ""]),
        ("admin", "redis/web", ["", "2"]),
        ("admin pay", "redis/web", ["", ""]),
        ("admin pay", "manager:2378/redis/web", ["2", "2"]),
        ("admin pay", "reg.io/redis/web", ["", ""]),
        ("token pay", "redis/web", ["", "refused"]),
        ("token pay", "docker.io/redis/web", ["", ""]),
        ("token pay", "manager:2378/redis/web", ["refused", "refused"]),
        ("admin pay", "nginx", ["3", "3"]),
        ("admin pay", "docker.io/nginx", ["", ""]),
        ("admin test", "app", ["4", "4"]),
        ("token live", "app", ["5", "5"]),
        ("admin pay", "app", ["", "5"]),
        ("admin live", "reg.io/api", ["", "6"]),
    ] {
        assert_eq!(meaning(&world, who, name, None), expected, "{who}: {name}");
    }
}

#[test]
fn image_of_a_node_is_open_unless_it_is_named_after_a_stack() {
    let world = cluster();
    for (who, name, is_loaded, expected) in [
        ("token pay", "tool", false, ["7", "7"]),
        ("token pay", "reg.io/tool", true, ["", "7"]),
        ("token pay", "redis", true, ["7", "7"]),
        ("token pay", "redis-labs/tool", true, ["7", "7"]),
        ("token pay", "redis", false, ["", "refused"]),
        ("token pay", "redis-api", true, ["", "refused"]),
        ("token pay", "redis_api", true, ["", "refused"]),
        ("token pay", "stacks.invalid/gone", true, ["", "refused"]),
        ("token pay", "0000", true, ["", "refused"]),
        ("token redis", "redis-api", false, ["7", "7"]),
    ] {
        let local = Some(pb::NodeImage { id: digest(7), named_at: 0, is_loaded });
        assert_eq!(meaning(&world, who, name, local), expected, "{who}: {name}");
    }
}

#[test]
fn branch_reaches_only_its_own_builds_and_the_images_from_outside() {
    let mut world = cluster();
    let preview =
        |stack: &str| pb::FollowedStack { stack: stack.into(), preview_id: "id".into(), ..Default::default() };
    for (name, stacks) in [("shop", Vec::new()), ("*", vec![preview("bank"), preview("redis-api")])] {
        let follower = pb::Follower { name: name.into(), stacks, ..Default::default() };
        world.apply(vec![Change::SetFollower(Box::new(follower))]);
    }
    publish(&mut world, "admin", ImageOrigin::Push, "bank/pushed", 1);
    publish(&mut world, "admin bank", ImageOrigin::Build, "bank_earlier", 2);
    publish(&mut world, "token bank", ImageOrigin::Build, "bank_own", 3);
    publish(&mut world, "admin", ImageOrigin::Push, "shop/pushed", 4);
    for (who, name, is_loaded, expected) in [
        ("token shop", "tool", Some(true), "7"),
        ("token shop", "project-web", Some(false), "refused"),
        ("token shop", "shop_base", Some(false), "7"),
        ("token shop", "shop/pushed", None, "4"),
        ("token bank", "tool", Some(true), "7"),
        ("token bank", "bank_web", Some(false), "refused"),
        ("token bank", "bank/web", Some(false), "refused"),
        ("token bank", "bank/pushed", None, "refused"),
        ("token bank", "bank_earlier", None, "refused"),
        ("token bank", "bank_own", None, "3"),
        ("token redis-api", "redis-api", Some(true), "refused"),
    ] {
        let local = is_loaded.map(|is_loaded| pb::NodeImage { id: digest(7), named_at: 0, is_loaded });
        assert_eq!(meaning(&world, who, name, local)[1], expected, "{who}: {name}");
    }
}

#[test]
fn copy_of_a_public_image_stays_only_for_services_that_need_the_copy() {
    let id = digest(1);
    for (stack, image, pin, is_needed) in [
        ("shop", "redis".to_owned(), format!("redis@{id}"), false),
        ("shop", format!("redis@{id}"), String::new(), false),
        ("shop", format!("manager:2378/redis@{id}"), String::new(), true),
        ("shop", "redis".to_owned(), id.clone(), true),
        ("redis", format!("redis@{id}"), String::new(), true),
    ] {
        let mut world = World::new(1);
        world.create_cluster(5);
        publish(&mut world, "token redis", ImageOrigin::Push, "redis", 1);
        let mut spec = replicated(0);
        spec.labels.insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
        spec.task.container.image.clone_from(&image);
        spec.task.container.image_digest = pin;
        world.create(spec);
        let wanted = pb::ImageSelector { repository: "redis".into(), digest: id.clone(), ..Default::default() };
        let admin = ImageUser { state: &world.state, stacks: &[] };
        assert_eq!(removal::plan(admin, &wanted).is_err(), is_needed, "{stack}: {image}");
    }
}

proptest::proptest! {
    #[test]
    fn token_cannot_change_what_a_name_means_for_another_stack(
        is_pushed: bool,
        steps in proptest::collection::vec((0..4, 1..4_u8), 1..10),
    ) {
        let mut world = cluster();
        let (who, origin) = if is_pushed { ("admin", ImageOrigin::Push) } else { ("admin pay", ImageOrigin::Build) };
        publish(&mut world, who, origin, "redis", 1);
        let stacks = &caller("token redis").0;
        for (action, number) in steps {
            let mut wanted = pb::ImageSelector { repository: "redis".into(), prunes: true, ..Default::default() };
            match action {
                0 => publish(&mut world, "token redis", ImageOrigin::Push, "redis", number),
                1 => publish(&mut world, "token redis", ImageOrigin::Build, "redis", number),
                2 => wanted.tag = "latest".into(),
                _ => wanted.digest = digest(number.into()),
            }
            if let Ok(removal) = removal::plan(ImageUser { state: &world.state, stacks }, &wanted) {
                world.apply(removal.changes);
            }
            assert_eq!(meaning(&world, "admin pay", "redis", None), ["1", "1"]);
        }
    }
}

/// Returns a cluster in which the stack `shop` has built the images 1 and 2, and has returned to the first.
fn after_rollback() -> World {
    let mut world = cluster();
    (1..=2).for_each(|number| publish(&mut world, "admin shop", ImageOrigin::Build, "shop_web", number));
    let mut container = replicated(1).task.container.clone();
    (container.image, container.image_digest) = ("shop_web".into(), digest(1));
    world.apply(super::rollback::restore_names(&world.state, "shop", [&container; 2].into_iter(), Moment(100)));
    world
}

#[test]
fn rollback_takes_the_name_from_the_rejected_build_also_if_a_node_has_it() {
    let rejected = pb::NodeImage { id: digest(2), named_at: 50, ..Default::default() };
    for local in [None, Some(rejected)] {
        assert_eq!(meaning(&after_rollback(), "admin shop", "shop_web", local), ["1", "1"]);
    }
}

#[test]
fn restored_build_stays_until_another_build_takes_its_name() {
    let mut world = after_rollback();
    let restored = records::all(&world.state).next().unwrap();
    world.apply(records::edit(restored, |image| image.names.iter_mut().for_each(|name| name.is_restored = true)));
    let clean = |world: &mut World| {
        world.apply(usage::garbage(&world.state, Moment(1) + usage::GRACE).changes);
        records::all(&world.state).map(|(object, _)| object.id.bits()).collect::<Vec<_>>()
    };
    assert_eq!(clean(&mut world), [1]);
    publish(&mut world, "admin shop", ImageOrigin::Build, "shop_web", 3);
    assert_eq!(clean(&mut world), [0; 0]);
}

#[test]
fn replaced_build_is_released_within_minutes() {
    let mut world = World::new(1);
    world.create_cluster(5);
    let minute = 60_000;
    // A service uses the third one. The fourth is newer, so its deploy may still come.
    for (number, stored_at, is_published) in [(1, 0, true), (2, 0, false), (3, 1, true), (4, 2, true)] {
        let id = digest(number);
        let (manifests, blobs) = (vec![id.clone()], [(id.clone(), 1)].into());
        let parts = Some(pb::ImageParts { digest: id.clone(), image_id: id, manifests, blobs });
        let image =
            pb::ImageContent { repository: "shop".into(), parts, stored_at, is_published, ..Default::default() };
        world.apply(records::put(&world.state, image, ObjectId::new(number)));
    }
    let mut spec = replicated(0);
    (spec.task.container.image, spec.task.container.image_digest) = ("shop:3".into(), digest(3));
    world.create(spec);
    let mut released = |minutes: u64| {
        let changes = usage::garbage(&world.state, Moment(minutes * minute)).changes;
        if !changes.is_empty() {
            world.apply(changes);
        }
        usage::released(&world.state, [1, 2, 3, 4].map(digest).into())
    };
    assert_eq!([1, 3].map(&mut released), [vec![], vec![digest(1)]]);
}
