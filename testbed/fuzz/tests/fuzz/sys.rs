//! A wrapper around the system allocator that tracks each thread's current and peak usage, for the fuzzer's memory limit.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static CURRENT: Cell<usize> = const { Cell::new(0) };
    static PEAK: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static COUNTING: Counting = Counting;

/// Resets this thread's peak to its current usage, and returns that.
pub fn reset_peak() -> usize {
    let current = CURRENT.with(Cell::get);
    PEAK.with(|peak| peak.set(current));
    current
}

/// How far this thread's peak has risen above `mark`.
pub fn peak_since(mark: usize) -> usize {
    PEAK.with(Cell::get).saturating_sub(mark)
}

fn record_allocation(bytes: usize) {
    // Allocations during a thread's destruction are not counted, because its cells are gone.
    let _ = CURRENT.try_with(|current| {
        current.set(current.get().wrapping_add(bytes));
        let _ = PEAK.try_with(|peak| peak.set(peak.get().max(current.get())));
    });
}

fn record_deallocation(bytes: usize) {
    let _ = CURRENT.try_with(|current| current.set(current.get().saturating_sub(bytes)));
}

// SAFETY: every call goes to `System` with the same arguments, so its promises are ours; counting allocates nothing.
#[allow(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size());
        // SAFETY: the caller keeps `GlobalAlloc::alloc`'s contract, which is `System`'s.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        record_deallocation(layout.size());
        // SAFETY: `pointer` came from `System` with this layout, by `alloc` above.
        unsafe { System.dealloc(pointer, layout) }
    }
}
