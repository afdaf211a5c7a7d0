//! Tests how an image is made from a parent image and one more layer.

use std::assert_matches;

use serde_json::Value;

use super::*;
use crate::{LayerFiles, NewLayer};

fn on(parent: &Image, name: &str) -> NewLayer {
    NewLayer { parent: parent.id.clone(), name: name.to_owned(), ..NewLayer::default() }
}

impl Fixture {
    fn commit(&self, directory: &Path, new: NewLayer) -> Result<Image, ImageError> {
        self.store.commit_layer(LayerFiles::Directory(directory), new)
    }

    fn stored_config(&self, image: &Image) -> Value {
        let path = self.directory.path().join("images/configs").join(image.id.strip_prefix("sha256:").unwrap());
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }
}

#[test]
fn commit_stores_the_container_files_as_a_layer() {
    let Some(()) = root_or_skip("only root can mark removed files") else { return };
    let fixture = Fixture::new();
    let base = fixture.import(&Tar::new().file("gone", b"1").finish(), "base").unwrap();
    let upper = TempDir::new().unwrap();
    let at = |name: &str| upper.path().join(name);
    let long = format!("{}/{}", "d".repeat(90), "f".repeat(90));
    fs::create_dir_all(at(&long).parent().unwrap()).unwrap();
    fs::create_dir(at("private")).unwrap();
    fs::set_permissions(at("private"), fs::Permissions::from_mode(0o1700)).unwrap();
    fs::write(at(&long), b"long").unwrap();
    fs::write(at("private/a"), b"text").unwrap();
    fs::hard_link(at("private/a"), at("second")).unwrap();
    std::os::unix::fs::symlink("../x//y/", at("link")).unwrap();
    std::os::unix::fs::chown(at("private/a"), Some(4_000_000_000), Some(7)).unwrap();
    let device = |name: &str| {
        rustix::fs::mknodat(rustix::fs::CWD, at(name), rustix::fs::FileType::CharacterDevice, 0o600.into(), 0)
    };
    device("gone").unwrap();
    let opaque = rustix::fs::setxattr(at("private"), "trusted.overlay.opaque", b"y", rustix::fs::XattrFlags::empty());
    opaque.unwrap();
    rustix::fs::setxattr(at("second"), "user.k", b"v\n\0", rustix::fs::XattrFlags::empty()).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(at("socket")).unwrap();

    let image = fixture.commit(upper.path(), on(&base, "web")).unwrap();
    assert_eq!((image.layers.len(), &image.layers[0], &image.parent), (2, &base.layers[0], &base.id));
    let layer = &image.layers[1];
    assert_eq!(fs::read(layer.join(&long)).unwrap(), b"long");
    assert_eq!(fs::read_link(layer.join("link")).unwrap(), PathBuf::from("../x//y/"));
    let (file, private) = (fs::metadata(layer.join("second")).unwrap(), fs::metadata(layer.join("private")).unwrap());
    assert_eq!((file.nlink(), file.uid(), file.gid()), (2, 4_000_000_000, 7));
    assert_eq!(private.permissions().mode() & 0o7777, 0o1700);
    let gone = fs::symlink_metadata(layer.join("gone")).unwrap();
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    let mut value = [0; 8];
    assert_eq!(rustix::fs::getxattr(layer.join("private"), "trusted.overlay.opaque", &mut value).unwrap(), 1);
    assert_eq!(rustix::fs::getxattr(layer.join("private/a"), "user.k", &mut value).unwrap(), 3);
    assert!(!layer.join("socket").exists());
    let again = fixture.commit(upper.path(), on(&base, "again")).unwrap();
    assert_eq!(again.layers, image.layers, "the same files give the same layer");
}

#[test]
fn committed_image_inherits_the_history() {
    let fixture = Fixture::new();
    let base = fixture.import(&Tar::new().file("a", b"1").finish(), "base").unwrap();
    let config = ImageConfig { cmd: vec!["sh".to_owned()], ..ImageConfig::default() };
    let new = NewLayer { config, author: "me".to_owned(), created_by: "make".to_owned(), ..on(&base, "web:2") };
    let tar = Tar::new().file(".wh.a", b"").file("b", b"2").finish();
    let image = fixture.store.commit_layer(LayerFiles::Archive(&mut &tar[..]), new).unwrap();
    assert_eq!((&image.references[..], &image.config.cmd[..]), (&["web:2".to_owned()][..], &["sh".to_owned()][..]));
    let document = fixture.stored_config(&image);
    assert_eq!(document["author"], "me");
    assert_eq!(document["history"][0]["comment"], "Imported from -");
    assert_eq!(document["history"][1]["created_by"], "make");
    assert!(image.created_s() > 1_700_000_000);
}

#[test]
fn commit_without_changes_adds_no_layer() {
    let fixture = Fixture::new();
    let base = fixture.import(&Tar::new().file("a", b"1").finish(), "base").unwrap();
    let upper = TempDir::new().unwrap();
    let image = fixture.commit(upper.path(), on(&base, "web")).unwrap();
    assert_eq!(image.layers, base.layers);
    assert_eq!(fixture.stored_config(&image)["history"][1]["empty_layer"], true);
    assert_eq!(fixture.commit(upper.path(), NewLayer::default()).unwrap().layers.len(), 1);
}

#[test]
fn refused_commit_changes_nothing() {
    let fixture = Fixture::with(ArchiveLimits { members: 10, ..ArchiveLimits::DEFAULT });
    let base = fixture.import(&Tar::new().file("a", b"1").finish(), "base").unwrap();
    let upper = TempDir::new().unwrap();
    let missing = fixture.commit(&upper.path().join("none"), on(&base, "web")).unwrap_err();
    assert!(matches!(missing, ImageError::Disk { .. }), "{missing}");
    assert_matches!(fixture.commit(upper.path(), on(&base, "UPPER")), Err(ImageError::BadReference { .. }));
    let orphan = NewLayer { parent: "none".to_owned(), ..NewLayer::default() };
    assert_matches!(fixture.commit(upper.path(), orphan), Err(ImageError::NotFound { .. }));
    (0..11).for_each(|number| fs::write(upper.path().join(number.to_string()), b"").unwrap());
    let many = fixture.commit(upper.path(), on(&base, "web")).unwrap_err();
    assert!(many.to_string().contains("more than 10 members"), "{many}");
    assert_eq!((fixture.count("layers"), fixture.count("configs")), (1, 1));
    wait_until("tmp is empty", || fixture.count("tmp") == 0);
}
