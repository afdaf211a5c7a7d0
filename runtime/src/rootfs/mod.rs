//! Sets up the root filesystem of a container.
//!
//! **Steps.** The container's init process combines the image layers with a writable layer, and
//! makes the result its root with `pivot_root`. Then it runs the [`RootStep`]s from
//! [`mounts::root_steps`]. For example, these steps mount `/proc` and generated files such as
//! `/etc/hosts`. [`sys`] makes the system calls for all of this. The machine needs no cleanup,
//! because all mounts are in the container's mount namespace. The kernel removes them when the
//! container's last process exits.
//!
//! **Images are untrusted.** In an image, `/etc` or `/proc` can be a symlink to any path. Each
//! [`RootStep`] therefore runs after `pivot_root`, when a symlink can no longer lead out of the
//! container. The generated files are opened before `pivot_root`, and mounted through their
//! descriptors afterwards.
//!
//! **Mounts that users request** are described by [`crate::container::Mount`]. [`targets`] checks
//! and sorts these mounts. The sources are on the machine, so they are opened before `pivot_root`.
//! The targets are resolved afterwards, one component at a time and only through descriptors. So a
//! mount cannot be redirected by a link in the image, or by another container that shares a volume.
//! If a user mounts something on one of our own mounts, for example `/dev/shm` or `/etc/hosts`, the
//! new mount covers our mount. Nothing may cover `/proc`, because other programs and this runtime
//! trust the files in `/proc`.
//!
//! **The writable layer is volatile** (overlayfs option `volatile`): the kernel does not sync it on
//! unmount or on `fsync`. So removing a container does not wait for the disk. This is safe, because
//! the layer is not needed after a reboot. The exception is a container with a persistent `home`
//! directory. Its writable layer must survive a reboot, so it is mounted without this option.
//!
//! **Layers.** Each layer is added with its own `fsconfig` call (`lowerdir+`). Kernels before 6.5
//! do not support this. They need one `mount` call with all layers in an option string of at most 4
//! KiB, which is enough for about 30 layers. Relative paths make this string shorter. If the string
//! is still too long, symbolic links with short names are used.
//!
//! To learn more, read [`mounts`] first.

pub mod extras;
pub mod mounts;
pub mod sys;
pub mod targets;
pub mod tmpfs;

pub use extras::{DeviceNode, RootExtras};
pub use mounts::{OverlayDirs, RootOptions, RootStep, root_steps};
