//! Tests for images from registries.

use std::assert_matches;

use serde_json::json;
use skep_image_reference::ImageReference;

use super::archives::gzip;
use super::*;
use crate::IncomingImage;
use crate::oci::Document;

/// The documents and compressed layers of an image in a registry.
pub(super) struct RemoteImage {
    pub(super) manifest: Document,
    pub(super) config: Document,
    pub(super) layers: Vec<Vec<u8>>,
}

/// Returns an image with one layer for each tar archive.
pub(super) fn remote(tars: &[Vec<u8>]) -> RemoteImage {
    let layers: Vec<Vec<u8>> = tars.iter().map(|tar| gzip(tar)).collect();
    let diff_ids: Vec<Digest> = tars.iter().map(|tar| Digest::of(tar)).collect();
    with_documents(layers, &diff_ids, Digest::of)
}

fn with_documents(layers: Vec<Vec<u8>>, diff_ids: &[Digest], digest: impl Fn(&[u8]) -> Digest) -> RemoteImage {
    let config = json!({"architecture": "amd64", "os": "linux", "config": {"Cmd": ["sh"]},
        "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    let config = serde_json::to_vec(&config).unwrap();
    let descriptor = |bytes: &[u8]| json!({"digest": digest(bytes), "size": bytes.len()});
    let packed: Vec<_> = layers.iter().map(|layer| descriptor(layer)).collect();
    let manifest = json!({"schemaVersion": 2, "config": descriptor(&config), "layers": packed});
    let document = |bytes| Document::verified(None, bytes).unwrap();
    RemoteImage { manifest: document(serde_json::to_vec(&manifest).unwrap()), config: document(config), layers }
}

impl Fixture {
    fn receive(&self, remote: &RemoteImage) -> Result<IncomingImage, ImageError> {
        self.store.receive(vec![remote.manifest.clone()], remote.config.clone())
    }

    /// Receives the missing layers and commits the image. Returns the image and the number of
    /// received layers.
    pub(super) fn pull(&self, remote: &RemoteImage, name: &str) -> Result<(Image, usize), ImageError> {
        let incoming = self.receive(remote)?;
        let mut written = 0;
        for layer in incoming.layers().iter().filter(|layer| !layer.is_stored) {
            let content = remote.layers.iter().find(|bytes| layer.digest.same_kind_of(bytes) == layer.digest);
            incoming.write_layer(layer, &content.unwrap()[..])?;
            written += 1;
        }
        Ok((incoming.commit(&ImageReference::parse(name).unwrap())?, written))
    }
}

pub(super) fn tar(content: &[u8]) -> Vec<u8> {
    Tar::new().file("a", content).finish()
}

#[test]
fn pull_stores_the_original_blobs() {
    let mut fixture = Fixture::new();
    let remote = remote(&[tar(b"one"), tar(b"two")]);
    let (image, written) = fixture.pull(&remote, "reg.io/team/web:1").unwrap();
    assert_eq!((written, image.references.as_slice()), (2, &["reg.io/team/web:1".to_owned()][..]));
    assert_eq!(image.repo_digests, [format!("reg.io/team/web@{}", remote.manifest.digest())]);
    assert_eq!(fs::read(image.layers[1].join("a")).unwrap(), b"two");
    let blobs = fixture.directory.path().join("images/blobs");
    for bytes in remote.layers.iter().map(Vec::as_slice).chain([remote.manifest.bytes()]) {
        assert_eq!(fs::read(blobs.join(Digest::of(bytes).hex())).unwrap(), bytes);
    }
    fixture.reopen();
    assert_eq!(fixture.store.get(&image.repo_digests[0]).unwrap(), image);
    assert_eq!((fixture.count("blobs"), fixture.count("layers")), (3, 2));
    fixture.store.remove("reg.io/team/web:1", false).unwrap();
    assert_eq!((fixture.count("blobs"), fixture.count("layers")), (0, 0));
}

#[test]
fn pull_does_not_write_layers_that_are_already_stored() {
    let fixture = Fixture::new();
    let (base, top) = (tar(b"base"), tar(b"top"));
    fixture.pull(&remote(std::slice::from_ref(&base)), "base").unwrap();
    let both = remote(&[base.clone(), top, base]);
    let incoming = fixture.receive(&both).unwrap();
    assert_eq!(incoming.layers().iter().map(|layer| layer.is_stored).collect::<Vec<_>>(), [true, false]);
    fixture.store.remove("base", false).unwrap();
    incoming.write_layer(&incoming.layers()[1], &both.layers[1][..]).unwrap();
    let image = incoming.commit(&ImageReference::parse("both").unwrap()).unwrap();
    assert!(image.layers.iter().all(|layer| layer.join("a").is_file()), "the leased layer stayed");
    assert_eq!(fixture.pull(&both, "again").unwrap().1, 0);
}

/// A pull by digest must not create or change tags. An image keeps its existing tags.
#[test]
fn pull_by_digest_does_not_create_a_tag() {
    let fixture = Fixture::new();
    let remote = remote(&[tar(b"one")]);
    let name = format!("web:1@{}", remote.manifest.digest());
    assert!(fixture.pull(&remote, &name).unwrap().0.references.is_empty());
    fixture.pull(&remote, "web:2").unwrap();
    assert_eq!(fixture.pull(&remote, &name).unwrap().0.references, ["web:2"]);
    assert!(fixture.store.get(&name).is_ok() && fixture.store.get("web:1").is_err());
}

#[test]
fn corrupt_layer_is_not_stored() {
    let fixture = Fixture::new();
    let good = remote(&[tar(b"one")]);
    let incoming = fixture.receive(&good).unwrap();
    let layer = &incoming.layers()[0];
    let other = gzip(&tar(b"two"));
    let padded = [&good.layers[0][..], b"more"].concat();
    let cut = &good.layers[0][..good.layers[0].len() - 1];
    assert_matches!(incoming.write_layer(layer, &other[..]), Err(ImageError::WrongDigest { .. }));
    assert_matches!(incoming.write_layer(layer, &padded[..]), Err(ImageError::WrongSize { .. }));
    assert!(incoming.write_layer(layer, cut).is_err());
    wait_until("tmp is empty", || fixture.count("tmp") == 0);
    incoming.write_layer(layer, &good.layers[0][..]).unwrap();
    drop(incoming);
    assert_eq!(["tmp", "blobs", "layers", "configs"].map(|folder| fixture.count(folder)), [0; 4]);
}

/// An attacker could push an image whose configuration lists a layer digest from another image. If
/// the store accepted it, the attacker's container could read that layer's files.
#[test]
fn forged_image_cannot_use_the_layers_of_another_image() {
    let fixture = Fixture::new();
    let secret = tar(b"secret");
    fixture.pull(&remote(std::slice::from_ref(&secret)), "secret").unwrap();
    let own = gzip(&tar(b"own"));
    let thief = with_documents(vec![own.clone()], &[Digest::of(&secret)], Digest::of);
    assert_matches!(fixture.pull(&thief, "thief"), Err(ImageError::WrongDigest { .. }));
    fixture.pull(&remote(&[tar(b"own")]), "own").unwrap();
    assert!(matches!(fixture.receive(&thief), Err(ImageError::WrongDigest { .. })), "the layer is known");
}

#[test]
fn layers_can_have_sha512_digests() {
    let fixture = Fixture::new();
    let long = Digest::parse(&format!("sha512:{}", "0".repeat(128))).unwrap();
    let content = tar(b"one");
    let remote = with_documents(vec![gzip(&content)], &[Digest::of(&content)], |bytes| long.same_kind_of(bytes));
    fixture.pull(&remote, "web").unwrap();
    let incoming = fixture.receive(&remote).unwrap();
    assert!(incoming.layers()[0].is_stored);
    assert_matches!(incoming.write_layer(&incoming.layers()[0], &content[..5]), Err(ImageError::Archive { .. }));
}

#[test]
fn image_configuration_must_match_the_manifest() {
    let fixture = Fixture::new();
    let (one, two) = (remote(&[tar(b"one")]), remote(&[tar(b"one"), tar(b"two")]));
    let mixed = fixture.store.receive(vec![one.manifest.clone()], two.config.clone());
    assert_matches!(mixed, Err(ImageError::Inconsistent { .. }));
    let expected = one.manifest.digest();
    assert_matches!(
        Document::verified(Some(expected), two.manifest.bytes().to_vec()),
        Err(ImageError::WrongDigest { .. })
    );
}

#[test]
fn pull_restores_a_missing_layer_directory() {
    let fixture = Fixture::new();
    let remote = remote(&[tar(b"one")]);
    let (image, _) = fixture.pull(&remote, "web").unwrap();
    fs::remove_dir_all(&image.layers[0]).unwrap();
    assert!(fixture.store.get("web").is_err());
    fixture.pull(&remote, "web").unwrap();
    assert_eq!(fixture.store.get("web").unwrap(), image);
}
