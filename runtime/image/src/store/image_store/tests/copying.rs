//! Tests copies of images between two stores.

use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use serde_json::json;
use skep_image_reference::ImageReference;

use super::receiving::{RemoteImage, remote, tar};
use super::*;
use crate::oci::{Document, Platform};

fn name(document: &Document) -> ImageReference {
    ImageReference::parse(&format!("reg.io/web@{}", document.digest())).unwrap()
}

/// Returns an image for the platform of this machine. Each element of `contents` becomes one layer.
fn native(contents: &[&[u8]]) -> RemoteImage {
    let mut image = remote(&contents.iter().map(|content| tar(content)).collect::<Vec<_>>());
    let replaced = |document: &Document, old: &str, new: &str| {
        let text = String::from_utf8_lossy(document.bytes()).replace(old, new);
        Document::verified(None, text.into_bytes()).unwrap()
    };
    let config = replaced(&image.config, "amd64", &Platform::of_this_machine().architecture);
    image.manifest = replaced(&image.manifest, image.config.digest().hex(), config.digest().hex());
    RemoteImage { config, ..image }
}

fn index(manifest: &Document, platform: &Platform) -> Document {
    let index = json!({"manifests": [{"digest": manifest.digest(), "platform": platform}]});
    Document::verified(None, serde_json::to_vec(&index).unwrap()).unwrap()
}

fn frames(contents: &[&[u8]]) -> Vec<u8> {
    contents.iter().flat_map(|it| [&u32::try_from(it.len()).unwrap().to_be_bytes()[..], *it].concat()).collect()
}

fn copy(from: &Fixture, to: &Fixture, document: &Document) -> Option<Image> {
    let ((near, far), sender) = (UnixStream::pair().unwrap(), &from.store);
    std::thread::scope(|scope| {
        scope.spawn(move || sender.send_copy(document.digest(), far).unwrap());
        to.store.receive_copy(&name(document), near).unwrap()
    })
}

/// Returns both ends of a connection. Reading from the first end yields `bytes` and then EOF.
fn connection_with(bytes: &[u8]) -> (UnixStream, UnixStream) {
    let (near, mut far) = UnixStream::pair().unwrap();
    far.write_all(bytes).unwrap();
    far.shutdown(Shutdown::Write).unwrap();
    (near, far)
}

#[test]
fn copied_image_keeps_the_registry_digest() {
    let ([first, second, third], image) = ([(); 3].map(|()| Fixture::new()), native(&[b"one", b"two"]));
    let index = index(&image.manifest, &Platform::of_this_machine());
    assert!(copy(&first, &second, &index).is_none(), "the sender lacks the image");
    first.pull(&image, "reg.io/web").unwrap();
    let incoming = first.store.receive(vec![index.clone(), image.manifest.clone()], image.config.clone()).unwrap();
    incoming.commit(&name(&index)).unwrap();
    let copied = copy(&first, &second, &index).unwrap();
    assert_eq!(copied.repo_digests, [format!("reg.io/web@{}", index.digest())]);
    assert_eq!(fs::read(copied.layers[1].join("a")).unwrap(), b"two");
    assert_eq!(copy(&second, &third, &image.manifest).unwrap().id, copied.id);
}

#[test]
fn receiver_asks_only_for_missing_layers() {
    let (fixture, image) = (Fixture::new(), native(&[b"one", b"two"]));
    fixture.pull(&native(&[b"one"]), "reg.io/base").unwrap();
    let documents = frames(&[b"", image.manifest.bytes(), image.config.bytes()]);
    let (near, mut far) = connection_with(&[documents, image.layers[1].clone()].concat());
    assert!(fixture.store.receive_copy(&name(&image.manifest), near).unwrap().is_some());
    let mut asked = Vec::new();
    far.read_to_end(&mut asked).unwrap();
    assert_eq!(asked, frames(&[Digest::of(&image.layers[1]).to_string().as_bytes(), b""]));
}

#[test]
fn receiver_refuses_content_with_a_wrong_digest() {
    let (fixture, good, evil) = (Fixture::new(), native(&[b"good"]), native(&[b"evil"]));
    let listing = index(&good.manifest, &Platform::of_this_machine());
    let foreign = index(&good.manifest, &Platform::parse("linux/s390x").unwrap());
    let sent = |index: &[u8], manifest: &RemoteImage, config: &RemoteImage, layer: &[u8]| {
        [&frames(&[index, manifest.manifest.bytes(), config.config.bytes()])[..], layer].concat()
    };
    let cases = [
        (&good.manifest, sent(b"", &evil, &evil, &evil.layers[0])),
        (&good.manifest, sent(b"", &good, &evil, &evil.layers[0])),
        (&good.manifest, sent(b"", &good, &good, &evil.layers[0])),
        (&good.manifest, sent(b"", &good, &good, &good.layers[0][..20])),
        (&good.manifest, vec![0xff; 4]),
        (&listing, sent(listing.bytes(), &evil, &evil, &evil.layers[0])),
        (&listing, sent(b"", &good, &good, &good.layers[0])),
        (&foreign, sent(foreign.bytes(), &good, &good, &good.layers[0])),
    ];
    for (number, (wanted, bytes)) in cases.iter().enumerate() {
        let (near, _far) = connection_with(bytes);
        assert!(fixture.store.receive_copy(&name(wanted), near).is_err(), "case {number}");
        assert_eq!((fixture.count("blobs"), fixture.count("layers")), (0, 0), "case {number}");
    }
    let (near, _far) = connection_with(&sent(listing.bytes(), &good, &good, &good.layers[0]));
    assert!(fixture.store.receive_copy(&name(&listing), near).unwrap().is_some());
}

#[test]
fn sender_refuses_invalid_layer_requests() {
    let (fixture, image, private) = (Fixture::new(), native(&[b"one", b"two"]), native(&[b"private"]));
    fixture.pull(&image, "reg.io/web").unwrap();
    fixture.pull(&private, "reg.io/private").unwrap();
    let [own, other] = [&image.layers[0], &private.layers[0]].map(|layer| Digest::of(layer).to_string());
    for second in [&own, &other] {
        let (near, mut far) = connection_with(&frames(&[own.as_bytes(), second.as_bytes()]));
        assert!(fixture.store.send_copy(image.manifest.digest(), near).is_err());
        let mut received = Vec::new();
        far.read_to_end(&mut received).unwrap();
        assert!(received.ends_with(&image.layers[0]));
        let documents = frames(&[b"", image.manifest.bytes(), image.config.bytes()]);
        assert_eq!(received.len(), documents.len() + image.layers[0].len());
    }
}
