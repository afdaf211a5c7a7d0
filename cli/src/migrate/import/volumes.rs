//! Imports a volume, with the copy that `volume move` uses.
//!
//! A fingerprint of the files' change times shows whether anything has written to the original. The
//! import is cancelled if the fingerprint changes during the copy. The copy keeps the fingerprint in a
//! label, so a later import finds out whether Docker has newer data. A volume that is still in use gets
//! a placeholder, so that an early deploy does not start with an empty volume.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context, bail};
use hyper::StatusCode;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use skep_client::shared::{ApiRequest, DockerClient, archive_body, status};
use skep_engine::volume::{ANONYMOUS, PLACEHOLDER};
use skep_runtime::files::{OwnerRanges, TransferMeter, measure_tree, send_tree_of};

use super::SOURCE_LABEL;
use super::owners::shifted_owners;
use super::progress::{Imported, with_progress};
use crate::migrate::model::{DockerContainer, DockerVolume};
use crate::migrate::source::DockerSource;

pub(super) async fn import(
    docker: &DockerSource,
    skep: &DockerClient,
    volume: &DockerVolume,
) -> anyhow::Result<Imported> {
    let name = &volume.name;
    if volume.driver != "local" {
        return Ok(Imported::Not(format!("Skep has no plugin {}", volume.driver)));
    }
    let existing = match skep.json::<Value>(ApiRequest::get("/volumes/{}", name)).await {
        Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => None,
        answer => Some(answer?).filter(|existing| existing["Labels"][PLACEHOLDER].is_null()),
    };
    if volume.is_mounted() {
        let mut options = volume.options.clone();
        options.remove("size");
        let body = json!({"Name": name, "DriverOpts": options, "Labels": volume.labels});
        skep.call(ApiRequest::post("/volumes/create", "").json(&body)).await?;
        return Ok(if existing.is_some() { Imported::Earlier } else { Imported::Now });
    }
    let mut root = docker.file(&volume.mountpoint);
    if root.is_symlink() {
        root = volume.mountpoint.canonicalize().with_context(|| format!("read {}", root.display()))?;
    }
    if existing.is_none() {
        // An earlier copy may have taken hours, so ask for the containers again.
        let containers: Vec<DockerContainer> = docker.json("/containers/json").await?;
        if let Some(writer) = containers.iter().find(|container| container.writes(volume)) {
            if !volume.is_anonymous() {
                let body = json!({"Name": name, "Labels": {PLACEHOLDER: ""}});
                skep.call(ApiRequest::post("/volumes/create", "").json(&body)).await?;
            }
            return Ok(Imported::Not(format!("{} writes to it; stop it, and import again", writer.slot_name())));
        }
    }
    let state = fingerprint(&root, &root).with_context(|| format!("read {}", volume.mountpoint.display()))?;
    let cure = format!(
        "only if Docker has the data that you need, run `skep volume rm {name}`, which deletes all that was written \
         in Skep, and import again"
    );
    match existing.as_ref().map(|existing| existing["Labels"][SOURCE_LABEL].as_str()) {
        None => copy(skep, volume, &root, state, shifted_owners(docker)?).await.map(|()| Imported::Now),
        Some(Some(imported)) if imported == format!("{state:032x}") => Ok(Imported::Earlier),
        Some(Some(_)) => bail!("import it: it has changed in Docker since its import, and Skep's copy stays; {cure}"),
        Some(None) => bail!("import it: Skep has another volume of this name, which stays; {cure}"),
    }
}

async fn copy(
    skep: &DockerClient,
    volume: &DockerVolume,
    root: &Path,
    state: u128,
    owners: OwnerRanges,
) -> anyhow::Result<()> {
    let mut labels = volume.labels.clone();
    // With this label, `volume prune` would delete the copy.
    labels.remove(ANONYMOUS);
    labels.insert(SOURCE_LABEL.to_owned(), format!("{state:032x}"));
    let meter = Arc::new(TransferMeter::default());
    let size = measure_tree(root, &meter)?;
    let (root, sending) = (root.to_owned(), Arc::clone(&meter));
    let (body, sent) = archive_body(move |out| {
        send_tree_of(owners, &root, out, &sending)
            .map_err(|error| io::Error::other(skep_proto::chain::chain(&error).to_string()))?;
        let is_unchanged = fingerprint(&root, &root)? == state;
        if is_unchanged { Ok(()) } else { Err(io::Error::other("they changed during the copy; stop their writer")) }
    });
    let request = ApiRequest::post("/volumes/{}/import", &volume.name).with("labels", &json!(labels).to_string());
    let request = request.with("size", &size.to_string()).body("application/octet-stream", body);
    let answer = with_progress(&format!("volume {}", volume.name), size, || meter.bytes(), skep.call(request)).await;
    if answer.as_ref().is_err_and(|error| status(error).is_some()) {
        meter.cancel();
        return answer;
    }
    sent.finish().await.and(answer)
}

/// Returns a number that changes when the file `path`, or any file below it, changes. The kernel sets
/// the change time at each write, and programs cannot set it back.
fn fingerprint(root: &Path, path: &Path) -> io::Result<u128> {
    let metadata = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound && path != root => return Ok(0),
        found => found?,
    };
    let name = path.strip_prefix(root).unwrap_or(path).as_os_str().as_bytes();
    let numbers = format!("\0{} {} {}", metadata.ctime(), metadata.ctime_nsec(), metadata.size());
    let hash = digest(&SHA256, &[name, numbers.as_bytes()].concat());
    let mut sum = u128::from_le_bytes(*hash.as_ref().first_chunk().expect("the hash has 32 bytes"));
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            sum = sum.wrapping_add(fingerprint(root, &entry?.path())?);
        }
    }
    Ok(sum)
}
