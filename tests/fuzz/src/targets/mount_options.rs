//! Parses tmpfs options and volume options, and normalizes a mount target. The input lines are: the
//! options, the volume type, the volume device, and the target.
//!
//! Properties: tmpfs options cannot change the mount type. If options conflict, the last one wins.
//! The kernel receives only options that the user wrote. A normalized target stays below the root.

// Include the file directly, because depending on the whole engine would double the build time.
#[path = "../../../../runtime/engine/src/volume/options.rs"]
mod volume;

use rustix::mount::MountFlags;
use skep_common::path::clean_path;
use skep_runtime::rootfs::tmpfs;

pub(super) fn check(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let mut lines = text.splitn(4, '\n');
    let [options, filesystem, device, target] = [(); 4].map(|()| lines.next().unwrap_or_default());
    let clean = clean_path(target);
    assert_eq!(clean_path(&clean), clean);
    assert!(clean == "/" || clean[1..].split('/').all(|part| !matches!(part, "" | "." | "..")), "{clean}");
    [check_tmpfs(options), check_volume(options, filesystem, device)].contains(&true)
}

fn check_tmpfs(text: &str) -> bool {
    let Ok(options) = tmpfs::parse(text) else { return false };
    assert!(!options.flags.intersects(MountFlags::BIND | MountFlags::REC));
    assert!(options.flags.contains(MountFlags::NODEV) || text.split(',').any(|option| option == "dev"));
    assert_eq!(tmpfs::parse(&options.data).unwrap().data, options.data);
    assert_eq!(tmpfs::parse(&format!("{text},ro")).unwrap().flags, options.flags | MountFlags::RDONLY);
    assert_written(&options.data, text);
    true
}

fn check_volume(text: &str, filesystem: &str, device: &str) -> bool {
    let options = [("o", text), ("type", filesystem), ("device", device)];
    let options = options.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let Ok(Some(source)) = volume::parse(&options.into()) else { return false };
    assert_eq!((source.filesystem.as_str(), source.device.as_str()), (filesystem, device));
    assert!(!source.is_bind() || device.starts_with('/'));
    assert!(!source.data(None).contains('\0'));
    assert_written(&source.data(None), text);
    true
}

fn assert_written(data: &str, text: &str) {
    for option in data.split(',').filter(|option| !option.is_empty()) {
        assert!(text.split(',').any(|written| written == option), "{option:?} is not in {text:?}");
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    super::bytes_of(&[
        "size=64m,mode=1777,exec,ro\ntmpfs\ntmpfs\n/a/../b//c",
        "addr=files,nolock,rw\nnfs\n[fd00::1]:/x\n/data",
        "username=a,ip=10.0.0.1\ncifs\n//files/share\n/proc/./x",
        "rbind,rshared,x-a=b\nnone\n/srv\n/",
    ])
}
