//! Sets up the root filesystem of a container.
//!
//! **Steps.** The container's init process combines the layers of the image with a writable layer,
//! and makes the result its root with `pivot_root`. Then it runs the [`RootStep`]s that
//! [`mounts::root_steps`] returns, for example to mount `/proc` and three generated files. The code
//! for both parts is in [`sys`]. All mounts are in the container's mount namespace, and the kernel
//! removes them with the container's last process. So nothing on the machine has to be cleaned up.
//!
//! **Images are untrusted.** `/etc` or `/proc` of an image can be a symbolic link to any path.
//! Therefore each [`RootStep`] runs after `pivot_root`, when every path is inside the container.
//! The generated files are opened before `pivot_root`, and mounted through their descriptors
//! afterwards.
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
