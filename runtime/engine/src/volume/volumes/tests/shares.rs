//! Tests how volumes on a file server are filled. The program `bindfs` stands for the server. Like
//! NFS, it does not support `RENAME_NOREPLACE`.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Barrier;

use rustix::mount::{UnmountFlags, unmount};

use super::*;

/// A node with the volume `share`, which shows a directory through its own FUSE mount.
struct ShareNode {
    volumes: Volumes,
    mount: PathBuf,
    machine: MachineAccess,
}

impl ShareNode {
    fn new(shared: &Path) -> Self {
        let machine = MachineAccess::new();
        let (volumes, mount) = (machine.open(), machine.dir.path().join("mount"));
        fs::create_dir(&mount).unwrap();
        assert!(Command::new("bindfs").args([shared, &mount]).status().expect("run bindfs").success());
        let options = [("type", "none"), ("o", "bind"), ("device", mount.to_str().unwrap())];
        volumes.create(with_options("share", &options)).unwrap();
        Self { volumes, mount, machine }
    }
}

impl Drop for ShareNode {
    fn drop(&mut self) {
        self.volumes.unmount("c");
        let _ = unmount(&self.mount, UnmountFlags::DETACH);
    }
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn mount_completes_an_interrupted_move_on_a_share() {
    needs_root!();
    let shared = tempfile::tempdir().unwrap();
    let path = |name: &str| shared.path().join(name);
    for dir in [".skep-complete/sub", ".skep-incomplete/half", ".skep-incomplete-1/half"] {
        fs::create_dir_all(path(dir)).unwrap();
    }
    for (name, text) in [(".skep-complete/new", "image"), (".skep-complete/exists", "image"), ("exists", "user")] {
        fs::write(path(name), text).unwrap();
    }
    ShareNode::new(shared.path()).volumes.mount("share", "c").unwrap();
    assert_eq!(names(shared.path()), ["exists", "new", "sub"]);
    assert_eq!(fs::read(path("exists")).unwrap(), b"user");
}

#[test]
fn copy_of_another_node_stays_until_a_copy_is_complete() {
    needs_root!();
    let shared = tempfile::tempdir().unwrap();
    let node = ShareNode::new(shared.path());
    fs::create_dir_all(shared.path().join(".skep-incomplete-1/half")).unwrap();
    node.volumes.mount("share", "c").unwrap();
    assert_eq!(names(shared.path()), [".skep-incomplete-1"]);
    assert!(node.volumes.fill("share", &[node.machine.layer()], "/data").unwrap(), "the other node may be dead");
    assert_eq!(names(shared.path()), ["a", "sub"]);
    assert_eq!(fs::metadata(shared.path()).unwrap().uid(), 70);
}

#[test]
fn nodes_that_fill_a_share_together_each_see_all_files() {
    needs_root!();
    let (image, shared) = (MachineAccess::new(), tempfile::tempdir().unwrap());
    let layers = [image.layer()];
    for number in 0..100 {
        fs::write(layers[0].join(format!("data/{number}")), "image").unwrap();
        fs::write(layers[0].join(format!("data/sub/{number}")), "image").unwrap();
    }
    let expected = names(&layers[0].join("data"));
    let (nodes, start) = ([(); 3].map(|()| ShareNode::new(shared.path())), Barrier::new(3));
    let fill = |node: &ShareNode| {
        start.wait();
        let has_filled = node.volumes.fill("share", &layers, "/data").unwrap();
        let mut seen = names(&node.mount);
        seen.retain(|name| !name.starts_with(".skep-"));
        assert_eq!((&seen, names(&node.mount.join("sub")).len()), (&expected, 100));
        usize::from(has_filled)
    };
    let winners: usize = thread::scope(|scope| {
        nodes.each_ref().map(|node| scope.spawn(|| fill(node))).into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!((winners, names(shared.path())), (1, expected));
}

/// Users can mount a disk or a share at the directory of a volume without options.
#[test]
fn plain_volume_with_a_mounted_share_is_filled() {
    needs_root!();
    let shared = tempfile::tempdir().unwrap();
    let node = ShareNode::new(shared.path());
    let data = node.volumes.create(named("plain")).unwrap().path;
    rustix::mount::mount_bind(&node.mount, &data).unwrap();
    let filled = node.volumes.fill("plain", &[node.machine.layer()], "/data");
    unmount(&data, UnmountFlags::DETACH).unwrap();
    assert!(filled.unwrap());
    assert_eq!(names(shared.path()), ["a", "sub"]);
}
