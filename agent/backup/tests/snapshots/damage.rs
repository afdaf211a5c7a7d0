//! Stored data that is damaged, hostile, or opened with a wrong key.

use std::fs;

use serde_json::{Value, json};
use skep_backup::*;

use crate::bed::*;

/// Changes a byte in the largest file of a section.
pub(crate) fn damage(bed: &Bed, section: &str) {
    let path = bed.path(&bed.sh(&format!("ls -S $(find target/db/{section} -type f) | head -1")));
    fs::write(&path, flip(&fs::read(&path).unwrap(), true)).unwrap();
}

async fn with_snapshot() -> (Bed, ContentId) {
    let bed = Bed::new().await;
    bed.write("file", 300_000);
    let id = bed.snapshot().await.unwrap().id;
    (bed, id)
}

#[tokio::test]
async fn next_snapshot_repairs_the_damage_that_a_check_has_found() {
    let (bed, id) = with_snapshot().await;
    damage(&bed, "data");
    assert_eq!(bed.restored(id).await.unwrap_err().kind(), RepoErrorKind::Damaged);
    for _ in 0..2 {
        assert!(bed.check().await.unwrap_err().to_string().contains(&format!("cannot be restored: {}", id.short())));
    }
    let next = bed.snapshot().await.unwrap().id;
    bed.check().await.unwrap();
    assert_eq!(bed.prune(next).await.unwrap().deleted_packs, 1);
    bed.assert_is_current(id).await;
}

#[tokio::test]
async fn round_of_checks_reads_a_pack_once() {
    let (bed, _) = with_snapshot().await;
    damage(&bed, "data");
    let mut failures = 0;
    for part in 100..130 {
        let options = CheckOptions { part, parts: 30, record_damage: false };
        failures += u32::from(bed.repository.check(options, &Meter::default()).await.is_err());
    }
    assert_eq!(failures, 1);
}

#[tokio::test]
async fn damaged_index_loses_no_data() {
    let (bed, id) = with_snapshot().await;
    damage(&bed, "index");
    bed.assert_is_current(id).await;
    assert!(bed.check().await.unwrap_err().to_string().contains("no snapshot has lost data"));
    bed.prune(id).await.unwrap();
    bed.check().await.unwrap();
}

#[tokio::test]
async fn damaged_snapshot_hides_no_other_and_stops_a_prune() {
    let (bed, id) = with_snapshot().await;
    damage(&bed, "snapshots");
    let next = bed.snapshot().await.unwrap();
    assert_eq!(bed.prune(next.id).await.unwrap_err().kind(), RepoErrorKind::Damaged);
    assert_eq!(bed.repository.snapshots().await.unwrap(), SnapshotList { snapshots: vec![next], damaged: vec![id] });
}

#[tokio::test]
async fn next_snapshot_repairs_the_key_file() {
    let (bed, _) = with_snapshot().await;
    damage(&bed, "keys");
    assert!(bed.check().await.unwrap_err().to_string().contains("key file"));
    bed.snapshot().await.unwrap();
    Repository::with_password(bed.storage.clone(), "db", PASSWORD).await.unwrap();
}

#[tokio::test]
async fn password_opens_a_repository_without_config_and_key_file() {
    let (bed, id) = with_snapshot().await;
    bed.sh("rm -r target/db/config target/db/keys");
    assert_eq!(Repository::find(bed.storage.clone(), "").await.unwrap(), ["db"]);
    let wrong = Repository::with_password(bed.storage.clone(), "db", "another").await.unwrap_err();
    assert_eq!(wrong.kind(), RepoErrorKind::WrongKey);
    let opened = Repository::with_password(bed.storage.clone(), "swarm/db", PASSWORD).await.unwrap_err();
    assert_eq!(opened.kind(), RepoErrorKind::NotFound);
    bed.assert_is_current(id).await;

    let key = RepositoryKey::derive(PASSWORD, b"swarm", "swarm/db").await.unwrap();
    let repositories = vec![Repository::new(bed.storage.clone(), "swarm/db", key)];
    let id = take(CaptureVolume { repositories, ..bed.volume() }, None).await.unwrap().id;
    bed.sh("rm -r target/swarm/db/config target/swarm/db/keys");
    let opened = Repository::with_password(bed.storage.clone(), "swarm/db", PASSWORD).await.unwrap();
    assert_eq!(opened.files(id).await.unwrap().len(), 1);
}

#[tokio::test]
async fn next_snapshot_replaces_a_lost_config() {
    for script in ["rm target/db/config", "echo x >target/db/config"] {
        let (bed, _) = with_snapshot().await;
        bed.sh(script);
        assert!(bed.check().await.unwrap_err().to_string().contains("db/config is damaged or missing"));
        bed.snapshot().await.unwrap();
        bed.check().await.unwrap();
    }
}

#[tokio::test]
async fn vanished_index_loses_no_data_and_a_check_repairs_it() {
    let (bed, id) = with_snapshot().await;
    bed.sh("rm target/db/index/*");
    bed.assert_is_current(id).await;
    assert!(bed.repository.damage().is_some());
    assert!(bed.check().await.unwrap_err().to_string().contains("no snapshot has lost data"));
    bed.check().await.unwrap();
    assert_eq!(bed.prune(id).await.unwrap().deleted_packs, 0);
}

#[tokio::test]
async fn snapshot_reports_a_vanished_pack_and_stores_its_data_again() {
    let (bed, id) = with_snapshot().await;
    assert!(bed.repository.damage().is_none());
    bed.sh("rm $(ls -S target/db/data/*/* | head -1)");
    bed.snapshot().await.unwrap();
    assert!(bed.repository.damage().unwrap().to_string().contains("damaged or missing"));
    bed.assert_is_current(id).await;
}

#[tokio::test]
async fn prune_frees_space_beside_a_damaged_snapshot() {
    let (bed, _) = with_snapshot().await;
    damage(&bed, "data");
    let mut ids = Vec::new();
    for _ in 0..2 {
        bed.write("file", 200_000);
        ids.push(bed.snapshot().await.unwrap().id);
    }
    bed.check().await.unwrap_err();
    bed.repository.forget(&ids[..1]).await.unwrap();
    assert!(bed.prune(ids[1]).await.unwrap().freed_bytes > 200_000);
}

#[tokio::test]
async fn wrong_key_opens_and_changes_nothing() {
    let (mut bed, _) = with_snapshot().await;
    let before = bed.describe("target");
    let error = Repository::with_password(bed.storage.clone(), "db", "another").await.unwrap_err();
    assert_eq!(error.kind(), RepoErrorKind::WrongKey);
    let neighbour = repository(bed.storage.clone(), "db2").await.key().to_bytes();
    bed.repository = Repository::new(bed.storage.clone(), "db", RepositoryKey::from_bytes(&neighbour).unwrap());
    assert_eq!(bed.snapshot().await.unwrap_err().kind(), RepoErrorKind::WrongKey);
    assert_eq!(bed.describe("target"), before);
}

/// Existing repositories open only while the derivation stays the same.
#[tokio::test]
async fn derived_key_never_changes() {
    assert_eq!(ContentId::of(&Bed::new().await.repository.key().to_bytes()).short(), "867bca33");
}

/// Stores a snapshot whose root has these entries.
async fn forge(bed: &Bed, nodes: &Value) -> ContentId {
    let put = async |section: &str, value: &Value| {
        let mut sealed = Vec::new();
        bed.repository.key().seal(value.to_string().as_bytes(), &mut sealed);
        let id = ContentId::of(&sealed);
        let name = if section == "data" { format!("db/data/{id:.2}/{id}") } else { format!("db/{section}/{id}") };
        bed.storage.put(&name, sealed.into()).await.map(|()| id).unwrap()
    };
    let put_tree = async |nodes: &Value| {
        let tree = json!({"nodes": nodes});
        let id = ContentId::of(tree.to_string().as_bytes());
        let blob = json!({"id": id, "type": "tree", "offset": 0, "length": tree.to_string().len() + 32});
        put("index", &json!({"packs": [{"id": put("data", &tree).await, "blobs": [blob]}]})).await;
        id
    };
    let top = put_tree(&json!([{"name": "data", "type": "dir", "subtree": put_tree(nodes).await}])).await;
    put("snapshots", &json!({"time": "2020-01-01T00:00:00Z", "tree": top, "paths": []})).await
}

#[tokio::test]
async fn invalid_trees_change_nothing_outside_the_restore() {
    if lacks(&["root"]) {
        return;
    }
    let (bed, _) = with_snapshot().await;
    let before = bed.describe("data");
    let link = json!({"name": "a", "type": "symlink", "linktarget": "../data/file", "mode": 0o777, "uid": 7});
    bed.restored(forge(&bed, &json!([link])).await).await.unwrap();
    for nodes in [
        json!([{"name": "../data/new"}]),
        json!([{"name": "..\\x2fdata\\x2fnew"}]),
        json!([{"name": bed.path("data/new")}]),
        json!([{"name": "..", "type": "fifo"}]),
        json!([link, {"name": "a"}]),
        json!([{"name": "a", "size": 5}]),
        json!([{"name": "a", "type": "dir"}]),
    ] {
        assert_eq!(
            bed.restored(forge(&bed, &nodes).await).await.unwrap_err().kind(),
            RepoErrorKind::Damaged,
            "{nodes}"
        );
    }
    assert_eq!(bed.describe("data"), before);
}

#[tokio::test]
async fn restore_refuses_a_directory_with_files() {
    let (bed, id) = with_snapshot().await;
    let error = bed.repository.restore(id, &bed.path("work"), &Meter::default()).await.unwrap_err();
    assert!(error.to_string().contains("not empty"), "{error}");
}
