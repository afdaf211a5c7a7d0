//! A restic repository whose writer had the key, but wrote anything.
//!
//! The input has six parts, separated by `|`: a piece of a file, a tree, the tree of the root, the
//! header of their pack, the index, and a snapshot. A fuzzer cannot guess ids, so there are placeholders:
//! `$0` to `$2` for the first three parts, `$3` for the top tree, `$P` for the pack, and `$B` for the
//! right entries of the index.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use serde_json::json;
use skep_backup::{CheckOptions, ContentId, FolderStorage, Meter, Repository, RepositoryKey};

use super::sandbox::Sandbox;

const TOP_TREE: &str = r#"{"nodes":[{"name":"data","type":"dir","subtree":"$2"}]}"#;

pub(super) fn check(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let Ok(parts) = text.split('|').collect::<Vec<_>>().try_into() else { return false };
    let sandbox = Sandbox::new();
    super::block_on(async {
        let key = RepositoryKey::derive("password", b"", "r").await.unwrap();
        let repository = Repository::new(Arc::new(FolderStorage::unmarked(sandbox.path("data"))), "r", key);
        repository.create().await.unwrap();
        let snapshot = write(&sandbox, repository.key(), parts);
        let meter = Meter::default();
        let restored = repository.restore(snapshot, &sandbox.path("copy"), &meter).await;
        sandbox.assert_outside_is_unchanged();
        repository.snapshots().await.unwrap();
        let _ = repository.check(CheckOptions { part: 0, parts: 1, record_damage: true }, &meter).await;
        let _ = repository.prune(&[snapshot], Duration::ZERO, &meter).await;
        let exported = repository.export(snapshot, Box::new(io::sink()), &meter).await;
        match &restored {
            Ok(()) => exported.expect("the prune has damaged the snapshot"),
            Err(error) => assert!(!error.to_string().contains(char::is_control), "{error:?}"),
        }
        restored.is_ok()
    })
}

/// Writes the files of the repository, and returns the id of the snapshot.
fn write(sandbox: &Sandbox, key: &RepositoryKey, [piece, tree, root, header, index, snapshot]: [&str; 6]) -> ContentId {
    let save = |section: &str, bytes: &[u8]| {
        let id = ContentId::of(bytes);
        let folder =
            sandbox.path("data/r").join(if section == "data" { format!("data/{id:.2}") } else { section.into() });
        fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(id.to_string()), bytes)).unwrap();
        id
    };
    let seal = |text: &str| {
        let mut sealed = Vec::new();
        key.seal(text.as_bytes(), &mut sealed);
        sealed
    };
    let fill = |text: &str, values: &[(String, String)]| {
        values.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    };
    let mut values = Vec::new();
    let mut pack = Vec::new();
    let mut blobs = Vec::new();
    for (kind, text) in [("data", piece), ("tree", tree), ("tree", root), ("tree", TOP_TREE)] {
        let text = fill(text, &values);
        let id = ContentId::of(text.as_bytes());
        blobs.push(json!({"id": id, "type": kind, "offset": pack.len(), "length": text.len() + 32}).to_string());
        values.push((format!("${}", values.len()), id.to_string()));
        pack.extend(seal(&text));
    }
    pack.extend(seal(header));
    pack.extend(u32::try_from(header.len() + 32).unwrap().to_le_bytes());
    values.extend([("$P".into(), save("data", &pack).to_string()), ("$B".into(), blobs.join(","))]);
    save("index", &seal(&fill(index, &values)));
    save("snapshots", &seal(&fill(snapshot, &values)))
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let file = r#"{"name":"f\\xff","type":"file","mode":420,"size":10,"links":2,"inode":1,"content":["$0","$0"]}"#;
    let others = r#"{"name":"a","type":"symlink","linktarget":"../outside"},{"name":"b","type":"dir","subtree":"$1"},
        {"name":"c","type":"symlink","uid":7,"linktarget":"../outside/secret","mtime":"1969-01-02T03:04:05.6+01:00"},
        {"name":"d","type":"fifo","extended_attributes":[{"name":"trusted.a","value":"AA=="}]}"#;
    let spare = r#",{"id":"$1","blobs":[{"id":"$0","type":"data","offset":0,"length":37,"uncompressed_length":5}]}"#;
    let header = "\0".repeat(4 * 37);
    let snapshot = r#"{"time":"2020-01-01T00:00:00Z","tree":"$3","paths":["/data"],"skep_earlier":["$1"]}"#;
    let seed = |root: &str, packs: &str| {
        let index = format!(r#"{{"packs":[{{"id":"$P","blobs":[$B]}}{packs}]}}"#);
        format!(r#"hello|{{"nodes":[{file}]}}|{{"nodes":[{root}]}}|{header}|{index}|{snapshot}"#).into_bytes()
    };
    vec![seed("", ""), seed(file, spare), seed(&format!("{others},{file}"), "")]
}
