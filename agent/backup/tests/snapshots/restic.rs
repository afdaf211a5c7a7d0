//! Skep and the real restic read each other's data, and respect each other's locks.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;
use rustix::fs::{XattrFlags, lsetxattr};
use skep_backup::*;

use crate::bed::*;

/// Returns a bed whose volume has every kind of entry and of metadata.
pub(crate) async fn varied() -> Bed {
    let bed = Bed::new().await;
    bed.write("large", 9_000_001);
    bed.sh(r#"cd data; long=$(printf 'n%.0s' {1..200}); mkdir -p a/b a.b empty "$long"
        echo one > a/b/file; ln a/b/file linked; echo two > "$long/$long"; ln "$long/$long" z; : > nothing
        for name in $'\xff\xfe' $'line\nfeed' 'q"uo\te' 'größe' $'\xe2\x80\x8b'; do echo x > "$name"; done
        ln -s "../$long" link; mkfifo pipe; mknod char c 1 3; mknod block b 259 300
        truncate -s 9M sparse; echo middle >> sparse; truncate -s 18M sparse
        chown -h 999:3000000 . link pipe large a; chmod 6751 large; chmod 1777 empty; chmod 750 .; chmod 500 a"#);
    let entry = |tag: u32, rights: u32, id: u32| [tag | rights << 16, id];
    let entries = [entry(1, 7, !0), entry(2, 4, 33), entry(4, 5, !0), entry(16, 5, !0), entry(32, 0, !0)];
    let acl = [&[2], entries.as_flattened()].concat();
    for (path, name, words) in [
        ("empty", "trusted.note", &[0xff00_0100][..]),
        ("a/b", "system.posix_acl_default", &acl),
        ("nothing", "system.posix_acl_access", &acl),
        ("large", "security.capability", &[2 << 24, 1 << 10, 0, 0, 0]),
    ] {
        let value: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        lsetxattr(bed.path("data").join(path), name, &value, XattrFlags::empty()).unwrap();
    }
    bed
}

#[tokio::test]
async fn restore_keeps_all_metadata_and_holes() {
    if lacks(&["root"]) {
        return;
    }
    let bed = varied().await;
    bed.sh(r"ln -s $'\xff' data/raw; touch -d '1960-01-01 00:00:00.25' data/old");
    // Older versions of restic lose the attributes of a symbolic link, so only this test has one.
    lsetxattr(bed.path("data/link"), "trusted.note", b"x", XattrFlags::empty()).unwrap();
    for pause in [None, scripted(|_| Ok(()))] {
        bed.assert_is_current(take(bed.volume(), pause).await.unwrap().id).await;
        assert!(bed.path("restored/sparse").metadata().unwrap().blocks() <= 4096);
    }
}

#[tokio::test]
async fn restic_checks_and_restores_a_pruned_repository() {
    if lacks(&["root", "restic"]) {
        return;
    }
    let bed = varied().await;
    bed.write("gone", 4_000_000);
    let old = bed.snapshot().await.unwrap().id;
    // The list of this directory is too long to be handled in one part.
    bed.sh("rm data/gone; mkdir data/many; cd data/many; seq -f %0200g 4000 | xargs touch");
    let new = bed.snapshot().await.unwrap().id;
    bed.repository.forget(&[old]).await.unwrap();
    assert!(bed.prune(new).await.unwrap().freed_bytes > 3_900_000);
    run(&mut bed.restic("check --read-data"));
    run(&mut bed.restic("restore latest --tag volume=db --target out"));
    assert_eq!(bed.describe("out/data"), bed.describe("data"));
    bed.assert_is_current(new).await;
}

#[tokio::test]
async fn skep_restores_and_continues_a_repository_of_restic() {
    if lacks(&["root", "restic"]) {
        return;
    }
    let mut bed = varied().await;
    run(&mut bed.restic("init"));
    run(&mut bed.restic("backup data"));
    bed.repository = Repository::with_password(bed.storage.clone(), "db", PASSWORD).await.unwrap();
    let theirs = bed.repository.snapshots().await.unwrap().snapshots[0].id;
    let ours = bed.snapshot().await.unwrap().id;
    bed.prune(ours).await.unwrap();
    bed.assert_is_current(theirs).await;
    run(&mut bed.restic(&format!("forget --prune {theirs}")));
    bed.assert_is_current(ours).await;
    bed.check().await.unwrap();
}

#[tokio::test]
async fn restic_cannot_prune_while_skep_writes() {
    if lacks(&["restic"]) {
        return;
    }
    let bed = Bed::new().await;
    let mut prune = bed.restic("prune");
    let (sender, outputs) = mpsc::channel();
    let pause = scripted(move |call| {
        if call == THAW {
            sender.send(prune.output().unwrap()).unwrap();
        }
        Ok(())
    });
    take(bed.volume(), pause).await.unwrap();
    assert!(String::from_utf8_lossy(&outputs.recv().unwrap().stderr).contains("already locked"));
}

#[tokio::test]
async fn prune_waits_for_the_lock_of_restic() {
    if lacks(&["restic"]) {
        return;
    }
    let bed = Bed::new().await;
    let id = bed.snapshot().await.unwrap().id;
    let mut restic =
        Running(bed.restic("backup -q --stdin").stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    wait_until("restic has its lock", || bed.sh("ls target/db/locks").len() == 64);
    let mut lists = 0;
    bed.set_faults(move |verb, name| {
        lists += usize::from((verb, name) == ("list", "db/locks"));
        if lists == 3 {
            // This closes the input of restic.
            restic.0.wait().unwrap();
        }
        (lists < 3 && matches!(verb, "put" | "delete")).then_some(Fault::Refuse)
    });
    bed.prune(id).await.unwrap();
}

#[tokio::test]
async fn tar_unpacks_an_export() {
    if lacks(&["root"]) {
        return;
    }
    let bed = varied().await;
    bed.sh("find data -exec touch -h -d @1700000000 {} +");
    let id = bed.snapshot().await.unwrap().id;
    bed.repository.export(id, Box::new(File::create(bed.path("tar")).unwrap()), &Meter::default()).await.unwrap();
    bed.sh("mkdir out; tar -C out --xattrs --xattrs-include='*' -xf tar");
    assert_eq!(bed.describe("out"), bed.describe("data"));
}

#[tokio::test]
async fn password_that_restic_has_changed_is_reported_and_stays() {
    if lacks(&["restic"]) {
        return;
    }
    let bed = Bed::new().await;
    bed.snapshot().await.unwrap();
    bed.sh("echo another password >new");
    run(&mut bed.restic("key passwd --new-password-file new"));
    bed.snapshot().await.unwrap();
    assert!(!bed.restic("snapshots").output().unwrap().status.success());
    assert!(bed.check().await.unwrap_err().to_string().contains("was changed with restic"));
    bed.sh("rm -r target/db/keys");
    bed.snapshot().await.unwrap();
    run(&mut bed.restic("snapshots"));
}

#[tokio::test]
async fn trim_keeps_to_its_peak_and_restic_accepts_the_result() {
    const PIECE: usize = 64 << 10;
    if lacks(&["restic"]) {
        return;
    }
    let bed = Bed::new().await;
    // Each of twelve packs keeps two of its eight pieces.
    let mut ids = Vec::new();
    for round in 0..12 {
        bed.write(&format!("lasting{round}"), 2 * PIECE);
        bed.write("passing", 6 * PIECE);
        ids.insert(0, bed.snapshot().await.unwrap().id);
    }
    let meter = Meter::default();
    let usage = bed.repository.usage(&ids[..2], &meter).await.unwrap();
    assert_eq!(Vec::from_iter(usage.iter().map(|bytes| bytes / PIECE as u64)), [30, 6]);
    bed.repository.forget(&ids[1..]).await.unwrap();

    let stored = bed.repository.space().await.unwrap().stored_bytes;
    let goal = TrimGoal { stored_bytes: 0, peak_bytes: stored + 3 * PIECE as u64, growth_bytes: 7 };
    let root = bed.path("target/db");
    let sizes = Arc::new(Mutex::new(Vec::new()));
    let seen = sizes.clone();
    bed.set_faults(move |verb, name| {
        if verb == "delete" && name.contains("/index/") {
            let packs = sh(&root, "find data -type f -printf '%s\\n'");
            seen.lock().push(packs.lines().map(|size| size.parse::<u64>().unwrap()).sum::<u64>());
        }
        None
    });
    let after = bed.repository.trim(&ids[..1], goal, &meter).await.unwrap().stored_bytes;
    let peak = sizes.lock().iter().copied().max().unwrap();
    assert!((stored..=goal.peak_bytes).contains(&peak), "{peak} of {stored}");
    assert_eq!(after / PIECE as u64, 30);
    let space = bed.repository.space().await.unwrap();
    assert_eq!((space.stored_bytes, space.trim_above_bytes), (after, after + 7));
    run(&mut bed.restic("check --read-data"));
    bed.assert_is_current(ids[0]).await;
}
