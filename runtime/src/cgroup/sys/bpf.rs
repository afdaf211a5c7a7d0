//! Loads the eBPF program with the device rules into the kernel, and attaches it to groups.
#![expect(unsafe_code, reason = "loading and attaching a program has no safe wrapper")]
#![expect(clippy::disallowed_methods, reason = "driver: opens cgroupfs")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use libc::c_long;

use super::{CgroupError, ControlGroup, create_dir};
use crate::cgroup::devices::{ALLOWED, DeviceRule};
use crate::cgroup::program::{Instruction, program};

/// Commands and constants of the system call `bpf`. *Source:* bpf(2), `linux/bpf.h`.
const LOAD: c_long = 5;
const ATTACH: c_long = 8;
const PROGRAM_TYPE_CGROUP_DEVICE: u32 = 15;
const ATTACH_TYPE_CGROUP_DEVICE: u32 = 6;
/// With this flag, the device programs of the ancestor groups stay active.
const ALLOW_MULTI: u32 = 2;

/// The kernel requires the name of a licence. Any licence is accepted, because this program does
/// not use GPL-only kernel functions.
const LICENCE: &std::ffi::CStr = c"Apache-2.0";

/// The loaded eBPF program that enforces the device rules. It is loaded once and then attached to
/// many groups, because loading takes ten times as long as attaching.
#[derive(Debug)]
pub struct DeviceProgram(OwnedFd);

/// The first fields of `union bpf_attr` for [`LOAD`]. The kernel treats the missing fields as zero.
#[repr(C)]
struct LoadAttributes {
    program_type: u32,
    length: u32,
    instructions: u64,
    licence: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
}

/// The first fields of `union bpf_attr` for [`ATTACH`].
#[repr(C)]
struct AttachAttributes {
    group: RawFd,
    program: RawFd,
    attach_type: u32,
    flags: u32,
}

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
        Self::load_program(&program(rules)).map_err(|source| CgroupError::LoadDeviceProgram { source })
    }

    fn load_program(program: &[Instruction]) -> io::Result<Self> {
        let load = LoadAttributes {
            program_type: PROGRAM_TYPE_CGROUP_DEVICE,
            length: u32::try_from(program.len()).map_err(|_| io::ErrorKind::InvalidInput)?,
            instructions: program.as_ptr().addr() as u64,
            licence: LICENCE.as_ptr().addr() as u64,
            log_level: 0,
            log_size: 0,
            log: 0,
            kernel_version: 0,
            flags: 0,
            name: *b"skep_devices\0\0\0\0",
        };
        // SAFETY: `load` has the layout that the kernel expects. `load` and its buffers live until
        // the call returns, and the kernel copies them.
        let fd = unsafe { libc::syscall(libc::SYS_bpf, LOAD, &raw const load, size_of::<LoadAttributes>()) };
        let fd = check_result(fd)?;
        // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// Attaches the program to a v2 group, and creates the group if it is missing. The program
    /// stays attached until the group is removed.
    ///
    /// # Errors
    /// [`CgroupError::Create`] or [`CgroupError::AttachDeviceProgram`].
    pub fn attach(&self, group: &ControlGroup) -> Result<(), CgroupError> {
        create_dir(&group.dir)?;
        self.attach_to(group).map_err(|source| CgroupError::AttachDeviceProgram { dir: group.dir.clone(), source })
    }

    fn attach_to(&self, group: &ControlGroup) -> io::Result<()> {
        let dir = File::open(&group.dir)?;
        let (group, program) = (dir.as_raw_fd(), self.0.as_raw_fd());
        let attach = AttachAttributes { group, program, attach_type: ATTACH_TYPE_CGROUP_DEVICE, flags: ALLOW_MULTI };
        // SAFETY: `attach` has the layout that the kernel expects and stays valid until the call
        // returns. Both descriptors are open.
        let code = unsafe { libc::syscall(libc::SYS_bpf, ATTACH, &raw const attach, size_of::<AttachAttributes>()) };
        check_result(code).map(drop)
    }
}

fn check_result(code: c_long) -> io::Result<RawFd> {
    if code < 0 { Err(io::Error::last_os_error()) } else { Ok(RawFd::try_from(code).expect("descriptors are small")) }
}
