//! The progress of a pull or a push, as a snapshot. A slow reader sees only the newest snapshot.

use crate::Digest;

/// The state of a pull or a push.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PullProgress {
    /// The layers, lowest first. Empty until the manifest is known.
    pub layers: Vec<LayerProgress>,
}

/// The state of one layer.
#[derive(Clone, Debug, PartialEq)]
pub struct LayerProgress {
    /// Digest of the layer. A pull reports the digest of the compressed layer. A push reports the
    /// digest of the unpacked layer, as Docker does.
    pub digest: Digest,
    /// Size of the compressed layer in bytes. A push reports the unpacked size until the layer has
    /// been compressed.
    pub size_bytes: u64,
    /// State of the layer.
    pub state: LayerState,
    /// The repository from which the registry has copied the layer, for example `library/web`. Set
    /// only in the state [`LayerState::Mounted`].
    pub mounted_from: Option<String>,
}

/// States of a layer. The last four appear only in pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerState {
    /// The layer is queued until other layers are complete.
    Waiting,
    /// The layer is being downloaded and unpacked. The value is the number of bytes received so
    /// far.
    Downloading(u64),
    /// All bytes have arrived, and the last ones are being unpacked.
    Unpacking,
    /// The layer is complete.
    Done,
    /// The layer needs no transfer. In a pull, this machine already has the layer. In a push, the
    /// repository already has it.
    Exists,
    /// The layer is being compressed, or the registry is asked whether it has the layer.
    Preparing,
    /// The layer is being uploaded. The value is the number of bytes sent so far.
    Pushing(u64),
    /// The registry has stored the layer.
    Pushed,
    /// The registry has copied the layer from another of its repositories.
    Mounted,
}
