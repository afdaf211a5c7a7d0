//! Tar archives and named files as sources.

use std::fs::{self, File};
use std::io::Read;

use skep_backup::*;

use crate::bed::*;

async fn from_tar(bed: &Bed, stream: impl Read + Send + 'static, below: &str) -> Outcome<SnapshotInfo> {
    let source = CaptureSource::Tar { stream: Box::new(stream), volume: bed.path("data"), below: below.into() };
    take(CaptureVolume { source, ..bed.volume() }, None).await
}

fn output(bed: &Bed, command: &str) -> File {
    bed.sh(&format!("{{ {command}; }} > tar"));
    File::open(bed.path("tar")).unwrap()
}

#[tokio::test]
async fn archive_gives_the_same_snapshot_as_its_directory() {
    if lacks(&["root"]) {
        return;
    }
    let bed = crate::restic::varied().await;
    bed.sh("rm data/line*; find data -exec touch -h -d @1700000000 {} +");
    let tar = output(&bed, "tar -C data --xattrs --xattrs-include='*' -c .");
    bed.assert_is_current(from_tar(&bed, tar, "").await.unwrap().id).await;
}

#[tokio::test]
async fn volume_completes_the_archive_of_a_subfolder() {
    let bed = Bed::new().await;
    bed.sh("mkdir -p data/pg/base; chmod 710 data/pg; cd data/pg; truncate -s 1M base/1; echo x >> base/1; touch -d @5 base/1");
    bed.sh("mkdir data/pg2; echo x | tee data/notes data/pg2/file");
    let tar = output(&bed, "tar -C data/pg --sparse -c base/1");
    bed.assert_is_current(from_tar(&bed, tar, "pg").await.unwrap().id).await;
}

#[tokio::test]
async fn wrong_archives_give_no_snapshot() {
    let bed = Bed::new().await;
    bed.sh("echo x > data/a; echo y > data/b; ln -s . data/link; mkdir data/data");
    for (command, expected) in [
        ("true", "ends early"),
        ("tar -C data -c a b | head -c 1024", "ends early"),
        ("tar -C data -c a b | head -c 513", "tar archive"),
        ("tar -C data -cz a", "tar archive"),
        ("seq -f 'INSERT secret %g' 200", "not in the tar format"),
        ("tar -C data -c a; tar -C data -c b", "one archive only"),
        ("tar -C data --format=pax --pax-option=$'comment:=a\\nb' -c a", "--format=gnu"),
        ("tar -c data", "none of the files"),
        ("tar -C data --no-recursion -c .", "none of the files"),
        ("tar -C data -Pc ../data/a", "no valid path"),
        ("tar -C data -c link link/a", "both a directory and a file"),
    ] {
        let error = from_tar(&bed, output(&bed, command), "").await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("secret"), "{command}: {error}");
    }
    let fails_at_the_end = output(&bed, "tar -C data -c .").chain(File::open(bed.path("data")).unwrap());
    from_tar(&bed, fails_at_the_end, "").await.unwrap_err();
    assert_eq!(bed.count().await, 0);
}

#[tokio::test]
async fn immutable_file_is_read_only_once() {
    let bed = Bed::new().await;
    bed.sh("printf layer > blob");
    for state in ["old", "new"] {
        let files =
            vec![NamedFile::bytes("state".into(), state.into()), NamedFile::blob("blobs/a".into(), bed.path("blob"))];
        let id = take(CaptureVolume { source: CaptureSource::Files(files), ..bed.volume() }, None).await.unwrap().id;
        let mut found = Vec::new();
        for file in bed.repository.files(id).await.unwrap() {
            let output = Box::new(File::create(bed.path("out")).unwrap());
            let replicas = Replicas::new(vec![(bed.repository.clone(), Some(id))]);
            replicas.read_file(&file.name, output, &Meter::default()).await.unwrap();
            found.extend([file.name, fs::read_to_string(bed.path("out")).unwrap()]);
        }
        assert_eq!(found, ["blobs/a", "layer", "state", state]);
        bed.sh("rm -f blob");
    }
}
