//! The global allocator, and the constructor that configures it before `main`, which is too late: the standard library
//! allocates earlier.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{CStr, c_char, c_int};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use agent::census::{self, LIVE_HEAP_BYTES};
use mimalloc::MiMalloc;
use nix::libc;
use nix::sys::prctl::set_thp_disable;

use super::AGENT_COMMAND;

#[derive(Clone, Copy)]
enum Choice {
    System,
    MiMalloc,
    /// mimalloc, and a count of the live bytes. All threads contend for that counter.
    Counted,
}

/// Set by the constructor or the first allocation, and never changed, so a block returns to the allocator that it came from.
static CHOICE: OnceLock<Choice> = OnceLock::new();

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
    if unsafe { CStr::from_ptr(*arguments.add(1)) } != AGENT_COMMAND {
        return;
    }

    // SAFETY: no other thread exists that could change the environment, and a value is a terminated string.
    let has_census = unsafe {
        let value = libc::getenv(census::VARIABLE.as_ptr());
        !value.is_null() && CStr::from_ptr(value) == c"1"
    };

    let _ = CHOICE.set(if has_census { Choice::Counted } else { Choice::MiMalloc });
    let _ = set_thp_disable(true);
}

struct Chosen;

impl Chosen {
    /// Also counts the change of a block's size for a census. A failed allocation usually ends the process, so it is not undone.
    fn uses_mimalloc(old_size: usize, new_size: usize) -> bool {
        match CHOICE.get_or_init(|| Choice::System) {
            Choice::System => false,
            Choice::MiMalloc => true,
            Choice::Counted => {
                LIVE_HEAP_BYTES.fetch_add(new_size.wrapping_sub(old_size), Ordering::Relaxed);
                true
            }
        }
    }
}

// SAFETY: every call of a process goes to the same allocator, with the caller's arguments and guarantees.
unsafe impl GlobalAlloc for Chosen {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if Chosen::uses_mimalloc(0, layout.size()) {
                MiMalloc.alloc(layout)
            } else {
                System.alloc(layout)
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if Chosen::uses_mimalloc(0, layout.size()) {
                MiMalloc.alloc_zeroed(layout)
            } else {
                System.alloc_zeroed(layout)
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if Chosen::uses_mimalloc(layout.size(), size) {
                MiMalloc.realloc(block, layout, size)
            } else {
                System.realloc(block, layout, size)
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe {
            if Chosen::uses_mimalloc(layout.size(), 0) {
                MiMalloc.dealloc(block, layout)
            } else {
                System.dealloc(block, layout)
            }
        }
    }
}
