//! Reads beside damage: from further targets, without the lost files, and during a prune.

use std::fs::{self, File};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use skep_backup::*;

use crate::bed::*;
use crate::damage::damage;

/// Fills a volume. A third of the way into its only pack of data lies the file `dir/large`.
fn fill(bed: &Bed) {
    bed.sh("mkdir data/dir");
    bed.write("a", 1000);
    bed.write("dir/large", 300_000);
    bed.write("dir/small", 1000);
    bed.sh("ln data/dir/large data/link");
}

/// Returns two targets with the same moment, and its ids.
async fn twice() -> (Bed, Bed, Vec<(Repository, Option<ContentId>)>) {
    let bed = Bed::new().await;
    let other = Bed::new().await;
    fill(&bed);
    let repositories = vec![bed.repository.clone(), other.repository.clone()];
    let volume = CaptureVolume { repositories: repositories.clone(), ..bed.volume() };
    let taken = capture(request(vec![volume], None), &Meter::default()).await.unwrap().snapshots.remove(0);
    let ids = taken.into_iter().map(|snapshot| Some(snapshot.unwrap().id));
    (bed, other, repositories.into_iter().zip(ids).collect())
}

async fn restore(bed: &Bed, places: &[(Repository, Option<ContentId>)]) -> Outcome<LostFiles> {
    Replicas::new(places.to_vec()).restore(&bed.path("restored"), &Meter::default()).await
}

/// Returns the names in an export.
async fn export(bed: &Bed, places: &[(Repository, Option<ContentId>)], paths: &[&str]) -> Outcome<String> {
    let paths: Vec<String> = paths.iter().map(ToString::to_string).collect();
    let output = Box::new(File::create(bed.path("out.tar")).unwrap());
    Replicas::new(places.to_vec()).export(&paths, output, &Meter::default()).await?;
    Ok(bed.sh("tar tf out.tar | xargs"))
}

#[tokio::test]
async fn second_target_replaces_each_part_of_the_first() {
    for part in ["data/*/*", "data/*/* target/db/index/*", "snapshots/*", "*"] {
        let (bed, other, places) = twice().await;
        bed.sh(&format!("rm -r target/db/{part}"));
        assert_eq!(restore(&bed, &places).await.unwrap().paths, [""; 0], "{part}");
        assert_eq!(bed.describe("restored"), bed.describe("data"), "{part}");
        assert_eq!(bed.repository.damage().is_some(), part.starts_with("data"), "{part}");
        assert!(other.repository.damage().is_none());
    }
}

#[tokio::test]
async fn two_damaged_targets_give_one_whole_snapshot() {
    let (bed, other, mut places) = twice().await;
    damage(&bed, "data");
    other.sh("printf damage | dd of=$(ls -S target/db/data/*/* | head -1) bs=1 seek=290000 conv=notrunc");
    places[1].1 = None;
    restore(&bed, &places).await.unwrap();
    assert_eq!(bed.describe("restored"), bed.describe("data"));
}

#[tokio::test]
async fn intact_target_needs_no_other() {
    let (bed, other, places) = twice().await;
    other.set_faults(|_, _| panic!("the second target was asked"));
    restore(&bed, &places).await.unwrap();
    assert!(bed.repository.damage().is_none());
}

#[tokio::test]
async fn restore_returns_the_intact_files_and_names_the_others() {
    let (bed, other, places) = twice().await;
    damage(&bed, "data");
    other.set_faults(|_, _| Some(Fault::Refuse));
    let lost = restore(&bed, &places).await.unwrap();
    assert_eq!(lost.paths, ["dir/large", "link"]);
    assert_eq!(lost.outage.unwrap().to_string(), "injected fault");
    let mut intact = bed.describe("data");
    intact.retain(|line| !line.contains("large") && !line.contains("link"));
    assert_eq!(bed.describe("restored"), intact);
}

#[tokio::test]
async fn lost_folder_hides_no_other_file() {
    let bed = Bed::new().await;
    fill(&bed);
    bed.snapshot().await.unwrap();
    let trees = bed.sh("ls -S target/db/data/*/* | tail -1");
    bed.write("b", 10);
    let id = bed.snapshot().await.unwrap().id;
    fs::remove_file(bed.path(&trees)).unwrap();
    assert_eq!(restore(&bed, &[(bed.repository.clone(), Some(id))]).await.unwrap().paths, ["dir/"]);
    assert_eq!(bed.sh("cd restored; find -type f | sort | xargs"), "./a ./b ./link");
}

#[tokio::test]
async fn outage_of_the_only_target_is_no_loss() {
    let (bed, _other, places) = twice().await;
    let pack = bed.sh("basename $(ls -S target/db/data/*/* | head -1)");
    bed.set_faults(move |_, name| name.contains(&pack).then_some(Fault::Refuse));
    assert_eq!(restore(&bed, &places[..1]).await.unwrap_err().kind(), RepoErrorKind::Refused);
    assert!(bed.repository.damage().is_none());
}

#[tokio::test]
async fn export_fetches_single_paths_beside_damage() {
    let (bed, _other, places) = twice().await;
    let places = &places[..1];
    assert_eq!(export(&bed, places, &["dir/"]).await.unwrap(), "./ ./dir/ ./dir/large ./dir/small");
    damage(&bed, "data");
    assert_eq!(export(&bed, places, &["/dir/small", "./a"]).await.unwrap(), "./ ./a ./dir/ ./dir/small");
    for (path, text) in [("dir", "./dir/large is lost"), ("di", "lacks /di"), ("../a", "lacks"), ("a/b", "lacks")] {
        let error = export(&bed, places, &[path]).await.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
}

/// Lets a prune run just before a reader's call with this number.
fn prune_at_call(bed: &Bed, call: usize) -> Arc<AtomicUsize> {
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let root = bed.path("");
    bed.sh("rm -rf target restored old new; cp -a before old; cp -a pruned new; ln -s old target");
    bed.set_faults(move |_, _| {
        if counter.fetch_add(1, Ordering::SeqCst) == call {
            // Other calls can be under way, so the target must not be missing for a moment.
            sh(&root, "ln -s new next; mv -T next target");
        }
        None
    });
    calls
}

#[tokio::test]
async fn prune_at_any_call_of_a_reader_is_no_damage() {
    let bed = Bed::new().await;
    bed.write("stays", 10_000);
    bed.write("goes", 100_000);
    let first = bed.snapshot().await.unwrap().id;
    bed.sh("rm data/goes");
    let id = bed.snapshot().await.unwrap().id;
    bed.repository.forget(&[first]).await.unwrap();
    bed.sh("cp -a target before");
    assert_eq!(bed.prune(id).await.unwrap().deleted_packs, 2);
    bed.sh("cp -a target pruned");
    for call in 0.. {
        prune_at_call(&bed, call);
        bed.assert_is_current(id).await;
        let calls = prune_at_call(&bed, call);
        bed.check().await.unwrap();
        if calls.load(Ordering::SeqCst) <= call {
            break;
        }
    }
    assert!(bed.repository.damage().is_none());
}

/// A storage that lists one object as archived.
struct Archiving(Arc<dyn Storage>, Mutex<String>);

#[async_trait]
impl Storage for Archiving {
    async fn put(&self, name: &str, data: Bytes) -> Outcome<()> {
        self.0.put(name, data).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Outcome<Bytes> {
        self.0.get(name, range).await
    }

    async fn list(&self, folder: &str) -> Outcome<Vec<StoredObject>> {
        self.0.list(folder).await
    }

    async fn delete(&self, name: &str) -> Outcome<()> {
        self.0.delete(name).await
    }

    async fn list_whole(&self, folder: &str) -> Outcome<FolderList> {
        let objects = self.list(folder).await?;
        Ok(FolderList { objects, archived: [self.1.lock().clone()].into() })
    }
}

#[tokio::test]
async fn snapshot_does_not_rely_on_an_archived_pack() {
    let mut bed = Bed::new().await;
    let storage = Arc::new(Archiving(bed.storage.clone(), Mutex::default()));
    bed.repository = repository(storage.clone(), "db").await;
    fill(&bed);
    bed.snapshot().await.unwrap();
    *storage.1.lock() = bed.sh("cd target; ls -S db/data/*/* | head -1");
    assert!(bed.snapshot().await.unwrap().added_bytes > 300_000);
    assert!(bed.repository.damage().unwrap().to_string().contains("is archived"));
}
