//! Loads the eBPF program with the device rules into the kernel, and attaches it to groups.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use skep_common::bpf::sys::{attach, load};

use super::{CgroupError, ControlGroup, create_dir, file_error};
use crate::cgroup::devices::{ALLOWED, DeviceRule};
use crate::cgroup::program::program;

/// Constants of the system call `bpf`. *Source:* `linux/bpf.h`.
const PROGRAM_TYPE_CGROUP_DEVICE: u32 = 15;
const ATTACH_TYPE_CGROUP_DEVICE: u32 = 6;
/// With this flag, the device programs of the ancestor groups stay active.
const ALLOW_MULTI: u32 = 2;

/// The loaded eBPF program that enforces the device rules. It is loaded once and then attached to
/// many groups, because loading takes ten times as long as attaching.
#[derive(Debug)]
pub struct DeviceProgram(OwnedFd);

impl DeviceProgram {
    /// Loads the program with the standard rules into the kernel.
    ///
    /// # Errors
    /// [`CgroupError::LoadDeviceProgram`] if the kernel is older than 4.15, or was built without
    /// `CONFIG_CGROUP_BPF`.
    pub fn load() -> Result<Self, CgroupError> {
        Self::load_rules(&ALLOWED)
    }

    /// Loads a program with these rules into the kernel.
    ///
    /// # Errors
    /// [`CgroupError::LoadDeviceProgram`], also if there are too many rules.
    pub fn load_rules(rules: &[DeviceRule]) -> Result<Self, CgroupError> {
        let loaded = load(PROGRAM_TYPE_CGROUP_DEVICE, "skep_devices", &program(rules));
        loaded.map(Self).map_err(CgroupError::LoadDeviceProgram)
    }

    /// Attaches the program to a v2 group, and creates the group if it is missing. The program
    /// stays attached until the group is removed.
    ///
    /// # Errors
    /// [`CgroupError::File`].
    pub fn attach(&self, group: &ControlGroup) -> Result<(), CgroupError> {
        create_dir(&group.dir)?;
        self.attach_to(group).map_err(file_error("attach the device rules to the cgroup", &group.dir))
    }

    fn attach_to(&self, group: &ControlGroup) -> io::Result<()> {
        attach(self.0.as_fd(), File::open(&group.dir)?.as_fd(), ATTACH_TYPE_CGROUP_DEVICE, ALLOW_MULTI)
    }
}
