//! The global allocator, and the constructor that configures it before `main`, which is too late: the standard library
//! allocates earlier.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{CStr, c_char, c_int};
use std::sync::OnceLock;

use mimalloc::MiMalloc;
use nix::sys::prctl::set_thp_disable;

use super::Role;

/// Set by the constructor or the first allocation, and never changed, so a block returns to the allocator that it came from.
static USES_MIMALLOC: OnceLock<bool> = OnceLock::new();

#[global_allocator]
static ALLOCATOR: Chosen = Chosen;

// SAFETY: glibc calls each function of this section once, with the arguments of `main`.
#[unsafe(link_section = ".init_array")]
#[used]
static CONSTRUCTOR: unsafe extern "C" fn(c_int, *const *const c_char) = configure;

/// # Safety
///
/// `arguments` must point to `count` terminated strings.
unsafe extern "C" fn configure(count: c_int, arguments: *const *const c_char) {
    // Other C libraries pass no arguments to a constructor.
    if !cfg!(target_env = "gnu") || count < 2 {
        return;
    }

    // SAFETY: there are at least two arguments, which live as long as the process.
    let role = Role::of(unsafe { CStr::from_ptr(*arguments.add(1)) });
    let _ = USES_MIMALLOC.set(role == Role::Agent);

    if role != Role::Other {
        let _ = set_thp_disable(role == Role::Agent);
    }
}

struct Chosen;

impl Chosen {
    fn uses_mimalloc() -> bool {
        *USES_MIMALLOC.get_or_init(|| false)
    }
}

// SAFETY: every call of a process goes to the same allocator, with the caller's arguments and guarantees.
unsafe impl GlobalAlloc for Chosen {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { if Chosen::uses_mimalloc() { MiMalloc.alloc(layout) } else { System.alloc(layout) } }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if Chosen::uses_mimalloc() { MiMalloc.alloc_zeroed(layout) } else { System.alloc_zeroed(layout) }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if Chosen::uses_mimalloc() {
                MiMalloc.realloc(block, layout, size)
            } else {
                System.realloc(block, layout, size)
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe {
            if Chosen::uses_mimalloc() {
                MiMalloc.dealloc(block, layout)
            } else {
                System.dealloc(block, layout)
            }
        }
    }
}
