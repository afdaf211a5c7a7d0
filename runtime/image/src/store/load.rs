//! Loads saved images.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use serde::de::DeserializeOwned;

use super::ImageStore;
use super::archive_contents::{ArchiveContents, ArchiveItem, missing_member};
use super::commit::{NewImage, StagedLayer};
use super::image_store::ContentLease;
use crate::archive::{ArchiveRefusal, Budget, MemberPath};
use crate::catalogue::ImageRecord;
use crate::config::{Image, OciConfig};
use crate::digest::Digest;
use crate::document::ImageDocument;
use crate::error::{ImageError, printable};
use crate::manifest::{Blob, ManifestEntry, SavedImage};
use crate::oci::{Descriptor, OciIndex, OciManifest, Platform};

/// Maximum number of manifests and indexes that are read from one archive. A real image has one
/// manifest for each platform, so it stays far below this limit. Without a limit, nested indexes
/// could make the work grow exponentially.
const DESCRIPTORS_MAX: usize = 1_000;

/// Maximum depth of nested indexes. Real archives have only one index below `index.json`. The limit
/// is needed because each level uses space on the thread's stack.
const NESTING_MAX: usize = 8;

/// The result of loading an archive.
#[derive(Debug, PartialEq)]
pub struct LoadedImages {
    /// The loaded images, with their names from the archive.
    pub images: Vec<Image>,
    /// The other images and artifacts in the archive, which were not loaded. Each entry also says
    /// why, for example `web:1 (only for linux/s390x)`.
    pub left_out: Vec<String>,
}

impl ImageStore {
    /// Loads a `docker save` archive or an OCI layout. The tar archive may be compressed with gzip,
    /// zstd, xz or bzip2. Only images for the platform of this machine are loaded. The result also
    /// lists the skipped images.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::import`]. Also fails if a digest does not match its
    /// content, or if no image matches this machine's platform.
    pub fn load(&self, archive: &mut dyn Read) -> Result<LoadedImages, ImageError> {
        self.load_for(archive, &Platform::of_this_processor())
    }

    /// Like [`Self::load`], but loads the images for the given platform.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::load`].
    pub fn load_for(&self, archive: &mut dyn Read, wanted: &Platform) -> Result<LoadedImages, ImageError> {
        let mut budget = Budget::new(&self.inner.limits);
        let contents = ArchiveContents::read(self, archive, &mut budget)?;
        let is_complete = contents.is_complete;
        self.load_contents(contents, wanted).map_err(|error| match error {
            ImageError::NotAnImage | ImageError::MissingMember { .. } if !is_complete => {
                ImageError::Archive { refusal: ArchiveRefusal::Truncated }
            }
            error => error,
        })
    }

    fn load_contents(&self, mut contents: ArchiveContents<'_>, wanted: &Platform) -> Result<LoadedImages, ImageError> {
        let mut layer_set = LayerSet::default();
        let mut new_images = Vec::new();
        let ManifestEntries { entries, mut left_out } = read_manifests(&contents, wanted)?;
        let mut refused = None;
        for entry in entries {
            let label = entry.names.first().cloned().unwrap_or_else(|| printable_path(&entry.config.path));
            match layer_set.add_image(&mut contents, entry, wanted, self.inner.limits.layers) {
                Ok(new_image) => new_images.push(new_image),
                Err(ImageError::NoPlatform { wanted, present }) => {
                    left_out.push(format!("{label} ({present})"));
                    refused = Some(ImageError::NoPlatform { wanted, present });
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(error) = refused.filter(|_| new_images.is_empty()) {
            return Err(error);
        }
        let (staged, _leases) = layer_set.into_layers(&mut contents);
        // Remove unused layers now, so that the following sync does not write them to the disk.
        drop(contents);
        self.inner.dir.sync_files()?;
        let named = names_by_id(&new_images);
        Ok(LoadedImages {
            images: with_loaded_names(self.add_images(&staged.into(), new_images, |_| ())?, named),
            left_out,
        })
    }
}

/// Returns the names that each image has in the archive.
fn names_by_id(new_images: &[NewImage]) -> BTreeMap<String, BTreeSet<String>> {
    let mut names: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for new_image in new_images {
        names.entry(new_image.id.to_string()).or_default().extend(new_image.record.references.iter().cloned());
    }
    names
}

/// Removes duplicates from `images`. Each returned image has only the names that were in the
/// archive.
fn with_loaded_names(images: Vec<Image>, mut named: BTreeMap<String, BTreeSet<String>>) -> Vec<Image> {
    let once = images.into_iter().filter_map(|image| Some((named.remove(&image.id)?, image)));
    once.map(|(names, image)| Image { references: names.into_iter().collect(), ..image }).collect()
}

/// The images to load, and descriptions of the images and artifacts that are left out.
struct ManifestEntries {
    entries: Vec<ManifestEntry>,
    left_out: Vec<String>,
}

/// Reads the manifests. If the archive has both `manifest.json` and `index.json`, only
/// `manifest.json` is used, because it contains the names of all images.
fn read_manifests(contents: &ArchiveContents<'_>, wanted: &Platform) -> Result<ManifestEntries, ImageError> {
    if let Some(saved) = json::<Vec<SavedImage>>(contents, "manifest.json")? {
        if saved.is_empty() {
            return Err(inconsistent("manifest.json", "it names no image"));
        }
        let entries = saved.into_iter().map(SavedImage::into_entry).collect::<Result<_, _>>()?;
        return Ok(ManifestEntries { entries, left_out: Vec::new() });
    }
    match json::<OciIndex>(contents, "index.json")? {
        Some(index) => {
            PlatformSearch { contents, wanted, left: DESCRIPTORS_MAX, present: BTreeSet::new(), artifacts: 0 }
                .images(index)
        }
        None => Err(ImageError::NotAnImage),
    }
}

/// Creates the error for a document that contradicts other documents.
pub(super) fn inconsistent(name: &str, why: &'static str) -> ImageError {
    ImageError::Inconsistent { name: name.to_owned(), why }
}

/// Parses the document `name` at the top level of the archive, if it exists.
fn json<T: DeserializeOwned>(contents: &ArchiveContents<'_>, name: &str) -> Result<Option<T>, ImageError> {
    let Some(bytes) = contents.json(&MemberPath::from_components(&[name.as_bytes()]))? else { return Ok(None) };
    crate::json::parse(bytes).map(Some).map_err(|source| ImageError::InvalidJson { name: name.to_owned(), source })
}

fn printable_path(path: &MemberPath) -> String {
    printable(path.as_bytes())
}

/// Checks the digest of a JSON document, and returns the document's bytes.
fn verified_bytes<'a>(contents: &'a ArchiveContents<'_>, blob: &Blob) -> Result<&'a [u8], ImageError> {
    let bytes = contents.json(&blob.path)?.ok_or_else(|| missing_member(&blob.path))?;
    let found = blob.digest.as_ref().map_or_else(|| Digest::of(bytes), |expected| expected.same_kind_of(bytes));
    check_digest(blob, &found)?;
    Ok(bytes)
}

fn check_digest(blob: &Blob, found: &Digest) -> Result<(), ImageError> {
    match &blob.digest {
        Some(expected) => expected.verify(found, printable_path(&blob.path)),
        None => Ok(()),
    }
}

fn verified_json<T: DeserializeOwned>(contents: &ArchiveContents<'_>, blob: &Blob) -> Result<T, ImageError> {
    let bytes = verified_bytes(contents, blob)?;
    crate::json::parse(bytes).map_err(|source| ImageError::InvalidJson { name: printable_path(&blob.path), source })
}

/// Searches an OCI layout for the images of one platform.
struct PlatformSearch<'a, 'b> {
    contents: &'a ArchiveContents<'b>,
    wanted: &'a Platform,
    left: usize,
    /// Platforms of the images that do not match the wanted platform.
    present: BTreeSet<String>,
    /// Number of manifests that belong to signatures and other artifacts.
    artifacts: usize,
}

/// An image for the wanted platform.
struct MatchingManifest {
    digest: Digest,
    manifest: OciManifest,
    config: Blob,
    /// See [`Platform::distance`].
    distance: u32,
}

/// Returns the image that matches better, or the earlier one if both match equally well.
fn better(earlier: Option<MatchingManifest>, later: MatchingManifest) -> MatchingManifest {
    earlier.filter(|earlier| earlier.distance <= later.distance).unwrap_or(later)
}

impl PlatformSearch<'_, '_> {
    /// Returns the images of an OCI layout. If several index entries have the same name, they are
    /// builds of one image for different platforms. The best matching build is used.
    fn images(mut self, index: OciIndex) -> Result<ManifestEntries, ImageError> {
        let mut matching = BTreeMap::new();
        let mut others = BTreeMap::new();
        for descriptor in index.manifests {
            let name = descriptor.name();
            let artifacts = self.artifacts;
            let found = self.matching(&descriptor, NESTING_MAX)?;
            let is_artifact = found.is_none() && self.artifacts > artifacts;
            // The name of an artifact need not be a valid image name, so ignore a parse error.
            let name = if is_artifact { name.unwrap_or_default() } else { name? };
            let key = name.is_none().then(|| descriptor.digest.clone());
            match found {
                Some(found) => {
                    let image = (name, key);
                    let best = better(matching.remove(&image), found);
                    matching.insert(image, best);
                }
                None => drop(others.entry((name, key)).or_insert(is_artifact)),
            }
        }
        if matching.is_empty() {
            return Err(self.no_platform());
        }
        others.retain(|other, _| !matching.contains_key(other));
        let left_out = others.into_iter().map(|((name, digest), is_artifact)| {
            let label = name.or_else(|| digest.map(|digest| digest.to_string())).unwrap_or_default();
            format!(
                "{label} ({})",
                if is_artifact { "a signature or another artifact" } else { "for another platform" }
            )
        });
        let left_out = left_out.collect();
        let entries = matching.into_iter();
        let entries = entries.map(|((name, _), found)| found.manifest.into_entry(found.config, found.digest, name));
        Ok(ManifestEntries { entries: entries.collect(), left_out })
    }

    /// Returns the descriptor's manifest, or `None` if it is for another platform. If the
    /// descriptor refers to an index, returns the manifest in it that best matches the wanted
    /// platform.
    fn matching(&mut self, descriptor: &Descriptor, depth: usize) -> Result<Option<MatchingManifest>, ImageError> {
        let left = self.left.checked_sub(1);
        self.left = left.ok_or_else(|| inconsistent("index.json", "it refers to more than 1,000 manifests"))?;
        let blob = Blob::with_digest(&descriptor.digest);
        if descriptor.is_index() {
            let depth = depth.checked_sub(1);
            let depth = depth.ok_or_else(|| inconsistent("index.json", "it has more than 8 levels of indexes"))?;
            return self.find_in_index(verified_json::<OciIndex>(self.contents, &blob)?, depth);
        }
        let fits = |platform: &Platform| self.wanted.distance(platform).is_some();
        if !descriptor.platform.as_ref().is_none_or(fits) {
            self.count_mismatch(descriptor.platform.clone());
            return Ok(None);
        }
        let manifest: OciManifest = verified_json(self.contents, &blob)?;
        let Some(config) = manifest.image_config().map(|config| Blob::with_digest(&config.digest)) else {
            self.count_mismatch(None);
            return Ok(None);
        };
        let oci_config: OciConfig = verified_json(self.contents, &config)?;
        if let Some(platform) = oci_config.other_platform(self.wanted) {
            self.count_mismatch(Some(platform));
            return Ok(None);
        }
        let platform = descriptor.platform.clone().unwrap_or_else(|| oci_config.platform(self.wanted));
        let distance = self.wanted.distance(&platform).unwrap_or(u32::MAX);
        Ok(Some(MatchingManifest { digest: descriptor.digest.clone(), manifest, config, distance }))
    }

    /// Records a manifest that was skipped because it is for another platform. The platform
    /// `unknown/unknown` is a special case: build tools use it for attestations, so such a manifest
    /// is counted as an artifact and not as an image.
    fn count_mismatch(&mut self, platform: Option<Platform>) {
        match platform.filter(|platform| platform.os != "unknown") {
            Some(platform) => drop(self.present.insert(platform.to_string())),
            None => self.artifacts += 1,
        }
    }

    fn find_in_index(&mut self, mut index: OciIndex, depth: usize) -> Result<Option<MatchingManifest>, ImageError> {
        // An archive often has the whole index, but only the images for some of its platforms.
        let (contents, wanted) = (self.contents, self.wanted);
        let is_absent = |entry: &Descriptor| contents.layer(&Blob::with_digest(&entry.digest).path).is_none();
        let distance = |entry: &Descriptor| entry.platform.as_ref().and_then(|platform| wanted.distance(platform));
        index.manifests.sort_by_cached_key(|entry| (is_absent(entry), distance(entry)));
        let mut best: Option<MatchingManifest> = None;
        for entry in &index.manifests {
            let can_improve = |best: &MatchingManifest| distance(entry).unwrap_or(0) < best.distance;
            if best.as_ref().is_none_or(|best| !is_absent(entry) && can_improve(best))
                && let Some(found) = self.matching(entry, depth)?
            {
                best = Some(better(best, found));
            }
        }
        Ok(best)
    }

    fn no_platform(&self) -> ImageError {
        let present: Vec<&str> = self.present.iter().map(String::as_str).collect();
        let present =
            if present.is_empty() { "no image at all".to_owned() } else { format!("only {}", present.join(", ")) };
        ImageError::NoPlatform { wanted: self.wanted.to_string(), present }
    }
}

/// The layers of all loaded images, without duplicates.
#[derive(Default)]
struct LayerSet {
    /// The path of each layer in the archive.
    paths: BTreeMap<Digest, MemberPath>,
}

impl LayerSet {
    /// Checks that the configuration and the layers of an image match the manifest, and adds the
    /// image.
    fn add_image(
        &mut self,
        contents: &mut ArchiveContents<'_>,
        entry: ManifestEntry,
        wanted: &Platform,
        layers_max: usize,
    ) -> Result<NewImage, ImageError> {
        let bytes = verified_bytes(contents, &entry.config)?.to_vec();
        let oci_config = verified_json::<ImageDocument>(contents, &entry.config)?.base;
        check_layer_count(&oci_config, &printable_path(&entry.config.path), entry.layers.len(), layers_max)?;
        if let Some(platform) = oci_config.other_platform(wanted) {
            return Err(ImageError::NoPlatform { wanted: wanted.to_string(), present: format!("only {platform}") });
        }
        for (blob, diff_id) in entry.layers.iter().zip(&oci_config.rootfs.diff_ids) {
            self.load_layer(contents, blob, diff_id)?;
        }
        let record = ImageRecord {
            references: entry.names.into_iter().collect(),
            manifests: entry.manifest.into_iter().collect(),
            ..ImageRecord::default()
        };
        Ok(NewImage { id: Digest::of(&bytes), bytes, oci_config, record })
    }

    fn load_layer(
        &mut self,
        contents: &mut ArchiveContents<'_>,
        blob: &Blob,
        diff_id: &Digest,
    ) -> Result<(), ImageError> {
        let (path, item) = contents.layer(&blob.path).ok_or_else(|| missing_member(&blob.path))?;
        let found = match item {
            ArchiveItem::Layer(staged, packed) => {
                if blob.digest.as_ref().is_some_and(|digest| !digest.is_sha256()) {
                    let why = "it is a layer with a SHA-512 digest, which only registries may use";
                    return Err(inconsistent(&printable_path(&blob.path), why));
                }
                check_digest(blob, packed)?;
                &staged.diff_id
            }
            ArchiveItem::KnownLayer(lease) => &lease.digest,
            _ => {
                let Some(ArchiveItem::Refused(error)) = contents.take(&path) else {
                    return Err(missing_member(&blob.path));
                };
                return Err(error);
            }
        };
        diff_id.verify(found, format_args!("layer {}", printable_path(&blob.path)))?;
        self.paths.entry(diff_id.clone()).or_insert(path);
        Ok(())
    }

    /// Returns the new layers, which are taken out of `contents`. Also returns a lease for each
    /// layer that the store already has. The lease protects that layer from removal.
    fn into_layers(self, contents: &mut ArchiveContents<'_>) -> (Vec<StagedLayer>, Vec<ContentLease>) {
        let (mut staged, mut leases) = (Vec::new(), Vec::new());
        for path in self.paths.values() {
            match contents.take(path) {
                Some(ArchiveItem::Layer(layer, _)) => staged.push(layer),
                Some(ArchiveItem::KnownLayer(lease)) => leases.push(lease),
                _ => {}
            }
        }
        (staged, leases)
    }
}

/// Validates the rootfs type and the layer count in an image configuration. The argument `listed`
/// is the layer count in the manifest, and `name` identifies the configuration in error messages.
pub(super) fn check_layer_count(
    oci_config: &OciConfig,
    name: &str,
    listed: usize,
    layers_max: usize,
) -> Result<(), ImageError> {
    match oci_config.rootfs.diff_ids.len() {
        _ if !oci_config.rootfs.has_layers_type() => {
            Err(inconsistent(name, "the type of its root filesystem is not layers"))
        }
        count if count > layers_max => {
            Err(ImageError::member(name.as_bytes(), ArchiveRefusal::TooManyLayers(layers_max)))
        }
        count if count != listed => Err(inconsistent(name, "its number of layers differs from the manifest")),
        _ => Ok(()),
    }
}
