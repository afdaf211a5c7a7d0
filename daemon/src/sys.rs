//! Chooses the allocator of the process.
//!
//! The daemon uses mimalloc, because on a manager one thread often frees memory that another thread
//! has allocated. The allocator of libc is slow at this: freeing would take a fifth of the time of
//! each write. Huge pages are off, because they would add megabytes even to the smallest process.
//!
//! Shims and commands use the allocator of libc, because it needs less memory. It puts small
//! objects of all sizes on the same memory page. mimalloc uses separate pages for each size, and
//! each new page causes a page fault. With mimalloc, each container would need 80 KiB more memory
//! and cause 40 more page faults.
#![expect(unsafe_code, reason = "an allocator is unsafe, and it must be chosen before `main`")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, Ordering};

use mimalloc::MiMalloc;

/// Whether this process uses the allocator of libc. The value is set before the first allocation
/// and never changes afterwards.
static USES_LIBC: AtomicBool = AtomicBool::new(false);

/// A startup hook that chooses the allocator by setting [`USES_LIBC`]. It must run before `main`,
/// because the standard library allocates memory before `main`. The hook exists only with glibc,
/// because only glibc passes the program's arguments to startup hooks. If any argument is `daemon`,
/// the hook assumes that the process is a daemon. A wrong guess affects only the speed.
#[cfg(target_env = "gnu")]
#[used]
#[unsafe(link_section = ".init_array")]
static CHOOSE: unsafe extern "C" fn(std::ffi::c_int, *const *const std::ffi::c_char) = {
    unsafe extern "C" fn choose(count: std::ffi::c_int, arguments: *const *const std::ffi::c_char) {
        // SAFETY: glibc passes a list of `count` pointers.
        let arguments = unsafe { std::slice::from_raw_parts(arguments, usize::try_from(count).unwrap_or(0)) };
        // SAFETY: each of these pointers points to a string that ends with a zero byte.
        let is_daemon = arguments.iter().any(|word| unsafe { std::ffi::CStr::from_ptr(*word) } == c"daemon");
        USES_LIBC.store(!is_daemon, Ordering::Relaxed);
    }
    choose
};

/// Every block of mimalloc has at least this alignment.
const BLOCK_ALIGN_MIN: usize = align_of::<usize>();

// Declare `mi_malloc` here, so that it can be called directly. The `mimalloc` crate always calls
// the aligned variant of this function. That variant is slower, and adds extra bytes to most blocks
// larger than a kilobyte.
unsafe extern "C" {
    fn mi_malloc(size: usize) -> *mut c_void;
    fn mi_collect(force: bool);
}

/// Returns free memory to the kernel, both from this thread and from threads that have exited.
/// Without this call, mimalloc returns memory only during later allocations. An idle daemon would
/// then stay at its peak memory use.
pub(crate) fn return_free_memory() {
    // SAFETY: any thread may call this function at any time. It changes no block that is in use.
    unsafe { mi_collect(true) };
}

/// Passes each call to the allocator of this process.
#[derive(Debug)]
pub struct Allocator;

/// Calls a method of the chosen allocator.
macro_rules! forward {
    ($method:ident($($argument:ident),*)) => {
        if USES_LIBC.load(Ordering::Relaxed) {
            // SAFETY: the caller follows the rules of `GlobalAlloc`, and all blocks are from libc.
            unsafe { System.$method($($argument),*) }
        } else {
            // SAFETY: the caller follows the rules of `GlobalAlloc`, and all blocks are from mimalloc.
            unsafe { MiMalloc.$method($($argument),*) }
        }
    };
}

// The methods are not inlined, because inlining would copy the calls to both allocators into every
// place that allocates.
// SAFETY: all calls of one process go to the same allocator.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= BLOCK_ALIGN_MIN && !USES_LIBC.load(Ordering::Relaxed) {
            // SAFETY: any size is valid. The block is aligned, and mimalloc frees it like any other.
            return unsafe { mi_malloc(layout.size()) }.cast();
        }
        forward!(alloc(layout))
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        forward!(alloc_zeroed(layout))
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        forward!(realloc(block, layout, size))
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        forward!(dealloc(block, layout));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_memory_is_returned_to_the_kernel() {
        let layout = Layout::from_size_align(16 << 20, 64 << 10).unwrap();
        // SAFETY: the size is not zero.
        let block = unsafe { MiMalloc.alloc(layout) };
        let is_resident = || {
            let mut state = 0_u8;
            // SAFETY: the kernel writes one byte for one page, and does not access the page.
            let result = unsafe { nix::libc::mincore(block.wrapping_add(8 << 20).cast(), 1, &raw mut state) };
            result == 0 && state & 1 == 1
        };
        assert!(!block.is_null());
        // SAFETY: the block has this size.
        unsafe { block.write_bytes(1, layout.size()) };
        assert!(is_resident());
        // SAFETY: the block has this layout, and its content is not used again.
        unsafe { MiMalloc.dealloc(block, layout) };
        return_free_memory();
        assert!(!is_resident());
    }
}
