//! Tests which images stay in the cluster.

use prost::Message;
use skep_proto::model::{Moment, ObjectId};
use skep_proto::pb::{self, ImageOrigin};

use super::{records, usage};
use crate::fixture::{World, replicated};
use crate::store::Change;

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

    assert_eq!(usage::garbage(&world.state, Moment(0) + usage::GRACE), []);
    world.apply(usage::garbage(&world.state, Moment(1) + usage::GRACE));
    let left: Vec<u128> = records::all(&world.state).map(|(object, _)| object.id.bits()).collect();
    assert_eq!(left, [2, 4, 5, 6, 7]);
}
