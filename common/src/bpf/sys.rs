//! Wraps the system call `bpf`. *Source:* bpf(2) and `linux/bpf.h`.
#![expect(unsafe_code, reason = "the system call has no safe wrapper")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use libc::c_long;

use super::Instruction;

/// The commands of the system call.
const MAP_CREATE: c_long = 0;
const MAP_UPDATE: c_long = 2;
const MAP_DELETE: c_long = 3;
const LOAD: c_long = 5;
const ATTACH: c_long = 8;

/// The kernel requires the name of a licence. Any licence is accepted, because the programs do not
/// use GPL-only kernel functions.
const LICENCE: &std::ffi::CStr = c"Apache-2.0";

/// The name of a program or a map, padded with zeros. `bpftool` shows this name.
type Name = [u8; 16];

/// The first fields of `union bpf_attr` for [`LOAD`]. The kernel treats the missing fields as zero.
#[derive(Default)]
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
    name: Name,
}

/// The first fields of `union bpf_attr` for [`ATTACH`].
#[repr(C)]
struct AttachAttributes {
    target: RawFd,
    program: RawFd,
    attach_type: u32,
    flags: u32,
}

/// The first fields of `union bpf_attr` for [`MAP_CREATE`].
#[derive(Default)]
#[repr(C)]
struct MapAttributes {
    map_type: u32,
    key_bytes: u32,
    value_bytes: u32,
    entries_max: u32,
    flags: u32,
    inner_map: u32,
    numa_node: u32,
    name: Name,
}

/// The first fields of `union bpf_attr` for [`MAP_UPDATE`] and [`MAP_DELETE`].
#[repr(C)]
struct EntryAttributes {
    map: RawFd,
    padding: u32,
    key: u64,
    value: u64,
}

/// Loads a program into the kernel. `program_type` is a value of `enum bpf_prog_type`.
///
/// # Errors
/// If the kernel refuses the call.
pub fn load(program_type: u32, name: &str, program: &[Instruction]) -> io::Result<OwnedFd> {
    let attributes = LoadAttributes {
        program_type,
        length: to_u32(program.len())?,
        instructions: address(program.as_ptr()),
        licence: address(LICENCE.as_ptr()),
        name: padded(name),
        ..LoadAttributes::default()
    };
    // SAFETY: the attributes belong to the command, and both addresses are valid during the call.
    // The command returns a new descriptor.
    unsafe { create(LOAD, &attributes) }
}

/// Attaches a program to a cgroup. `attach_type` is a value of `enum bpf_attach_type`.
///
/// # Errors
/// If the kernel refuses the call.
pub fn attach(program: BorrowedFd<'_>, group: BorrowedFd<'_>, attach_type: u32, flags: u32) -> io::Result<()> {
    let attributes = AttachAttributes { target: group.as_raw_fd(), program: program.as_raw_fd(), attach_type, flags };
    // SAFETY: the attributes belong to the command, and contain no address.
    unsafe { call(ATTACH, &attributes) }.map(drop)
}

/// A hash map in the kernel. Its keys have `K` bytes, and its values have `V` bytes.
#[derive(Debug)]
pub struct Map<const K: usize, const V: usize>(OwnedFd);

impl<const K: usize, const V: usize> Map<K, V> {
    /// Creates an empty map. The kernel allocates each entry when the entry is added.
    ///
    /// # Errors
    /// If the kernel refuses the call.
    pub fn new(name: &str, entries_max: u32) -> io::Result<Self> {
        const HASH: u32 = 1;
        const NO_PREALLOCATION: u32 = 1;
        let attributes = MapAttributes {
            map_type: HASH,
            key_bytes: to_u32(K)?,
            value_bytes: to_u32(V)?,
            entries_max,
            flags: NO_PREALLOCATION,
            name: padded(name),
            ..MapAttributes::default()
        };
        // SAFETY: the attributes belong to the command, and contain no address. The command returns
        // a new descriptor.
        unsafe { create(MAP_CREATE, &attributes) }.map(Self)
    }

    /// Returns the descriptor by which a program refers to the map.
    pub fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Adds or replaces an entry.
    ///
    /// # Errors
    /// If the kernel refuses the call.
    pub fn insert(&self, key: &[u8; K], value: &[u8; V]) -> io::Result<()> {
        let entry = EntryAttributes { map: self.descriptor(), padding: 0, key: address(key), value: address(value) };
        // SAFETY: the attributes belong to the command. The kernel reads `K` bytes of the key and
        // `V` bytes of the value.
        unsafe { call(MAP_UPDATE, &entry) }.map(drop)
    }

    /// Removes an entry. Does nothing if there is no such entry.
    ///
    /// # Errors
    /// If the kernel refuses the call.
    pub fn remove(&self, key: &[u8; K]) -> io::Result<()> {
        let entry = EntryAttributes { map: self.descriptor(), padding: 0, key: address(key), value: 0 };
        // SAFETY: the attributes belong to the command. The kernel reads `K` bytes of the key.
        match unsafe { call(MAP_DELETE, &entry) } {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Runs a command that creates a program or a map.
///
/// # Safety
/// As for [`call`]. The command must also return a new descriptor.
unsafe fn create<T>(command: c_long, attributes: &T) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees the layout and the addresses.
    let fd = unsafe { call(command, attributes) }?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Runs a command, and returns its result.
///
/// # Safety
/// `T` must have the layout that the command expects, and all addresses in it must be valid.
unsafe fn call<T>(command: c_long, attributes: &T) -> io::Result<RawFd> {
    // SAFETY: the caller guarantees the layout and the addresses.
    let code = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>()) };
    if code < 0 { Err(io::Error::last_os_error()) } else { Ok(RawFd::try_from(code).expect("descriptors are small")) }
}

fn address<T>(pointer: *const T) -> u64 {
    pointer.expose_provenance() as u64
}

fn to_u32(number: usize) -> io::Result<u32> {
    u32::try_from(number).map_err(|_| io::ErrorKind::InvalidInput.into())
}

fn padded(name: &str) -> Name {
    let mut padded = Name::default();
    padded[..15].iter_mut().zip(name.bytes()).for_each(|(place, byte)| *place = byte);
    padded
}
