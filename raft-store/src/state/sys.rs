//! A slab allocator for immutable, shared byte strings. It keeps long-lived entries apart from short-lived
//! buffers.
//!
//! `Arc<[u8]>` is not used because its pointer is twice as large, and transient buffers between the entries
//! would fragment the heap. All slots of a page have the same size (Bonwick, "The Slab
//! Allocator", 1994). Pages are small, so a few surviving keys pin little memory, and an empty page can be
//! reused for any size.
//!
//! With `malloc`, that fragmentation wastes an eighth of a voter's memory. Pages come from dedicated
//! mappings, which glibc would rarely return to the system. An entry's header keeps its size at its first
//! update, or overwrites would move every key to another size class. The trade-off: values whose size keeps
//! drifting can use twice as much memory as with `malloc`.
#![allow(unsafe_code)]

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering, fence};

use parking_lot::{Mutex, MutexGuard};
#[cfg(not(miri))]
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

/// Slot sizes are multiples of this many bytes, called a step.
const STEP: usize = 4;
/// The largest slot size; fifteen fill a page. Anything larger gets its own allocation.
const MAX_SLOT_BYTES: usize = 544;
/// Pages are aligned to their size, so a slot's address identifies its page.
const PAGE_BYTES: usize = 8 << 10;
/// The number of pages in an extent, which is mapped from the kernel at once.
const PAGES_PER_EXTENT: usize = u128::BITS as usize;

/// Immutable, reference-counted bytes. Cloning copies a pointer, or the bytes if there are over two million owners.
pub(crate) struct Shared(NonNull<Head>);

/// The header before the bytes: their length, which never changes, in the low bits, and the reference count above.
#[repr(transparent)]
struct Head(AtomicU32);

const HEAD_BYTES: usize = size_of::<Head>();
/// The mask of the header's length bits. All are set if the bytes have their own allocation, and the length
/// then follows the header in four bytes.
const LENGTH_MASK: u32 = (1 << 10) - 1;
const LONG_HEAD_BYTES: usize = HEAD_BYTES + size_of::<u32>();
/// One reference in the header's count.
const ONE_OWNER: u32 = LENGTH_MASK + 1;
/// A header above this value, about two million owners, accepts no more. The count therefore cannot overflow
/// unless that many threads clone at once.
const MAX_SHARED_HEAD: u32 = u32::MAX / 2;

const _: () = assert!(MAX_SLOT_BYTES - HEAD_BYTES < LENGTH_MASK as usize, "lengths of slots fit into a head");
const _: () =
    assert!(STEP >= align_of::<Head>() && STEP >= size_of::<u16>() && MAX_SLOT_BYTES.is_multiple_of(STEP));
const _: () = assert!(PAGE_BYTES / STEP <= u16::MAX as usize, "a page's offsets have two bytes");

// SAFETY: the bytes are written before the first owner exists and never again, the count is atomic, and the
// memory is freed under a lock.
unsafe impl Send for Shared {}
// SAFETY: as above. A shared reference only reads the bytes and updates the count atomically.
unsafe impl Sync for Shared {}

impl Shared {
    /// Concatenates the parts. Panics above 4 GiB, which no stored data reaches.
    pub(crate) fn concat<const PARTS: usize>(parts: [&[u8]; PARTS]) -> Shared {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let length_u32 = u32::try_from(length).expect("a key and its value are far shorter than 4 GiB");
        let in_slot = HEAD_BYTES + length <= MAX_SLOT_BYTES;
        let data_offset = if in_slot { HEAD_BYTES } else { LONG_HEAD_BYTES };
        let memory = POOL.allocate(data_offset + length);

        // SAFETY: `memory` is exclusively ours, aligned to at least four, and large enough for the header and
        // `length` bytes. All of them are initialized here, and the parts cannot overlap a new allocation.
        unsafe {
            let head = memory.cast::<Head>();
            head.write(Head(AtomicU32::new(ONE_OWNER | if in_slot { length_u32 } else { LENGTH_MASK })));

            if !in_slot {
                memory.add(HEAD_BYTES).cast::<u32>().write(length_u32);
            }

            let mut cursor = memory.add(data_offset);
            for part in parts {
                cursor.copy_from_nonoverlapping(NonNull::from(part).cast(), part.len());
                cursor = cursor.add(part.len());
            }

            Shared(head)
        }
    }

    #[cfg(test)]
    pub(crate) fn owners(&self) -> u32 {
        self.head().0.load(Ordering::Relaxed) / ONE_OWNER
    }

    fn head(&self) -> &Head {
        // SAFETY: the header was written in `concat` and lives as long as any owner.
        unsafe { self.0.as_ref() }
    }

    /// The offset of the bytes from the start of the header, and their length.
    fn span(&self) -> (usize, usize) {
        match self.head().0.load(Ordering::Relaxed) & LENGTH_MASK {
            // SAFETY: `concat` wrote the length there, and it is never written again.
            LENGTH_MASK => {
                (LONG_HEAD_BYTES, unsafe { self.0.cast::<u8>().add(HEAD_BYTES).cast::<u32>().read() }
                    as usize)
            }
            length => (HEAD_BYTES, length as usize),
        }
    }
}

impl Deref for Shared {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let (begin, length) = self.span();
        // SAFETY: these `length` bytes are in the same allocation, were initialized in `concat`, and are
        // never written while an owner exists.
        unsafe { std::slice::from_raw_parts(self.0.cast::<u8>().add(begin).as_ptr(), length) }
    }
}

impl Clone for Shared {
    fn clone(&self) -> Shared {
        // `Relaxed` is enough, as in `Arc`: the caller is an owner, so the memory cannot be freed meanwhile.
        if self.head().0.fetch_add(ONE_OWNER, Ordering::Relaxed) > MAX_SHARED_HEAD {
            self.head().0.fetch_sub(ONE_OWNER, Ordering::Relaxed);
            return Shared::concat([self]);
        }
        Shared(self.0)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let (begin, length) = self.span();
        if self.head().0.fetch_sub(ONE_OWNER, Ordering::Release) / ONE_OWNER == 1 {
            // All reads by other owners must happen before the memory is reused.
            fence(Ordering::Acquire);
            // SAFETY: the memory came from `allocate` with the same size, and no other pointer to it remains.
            unsafe { POOL.free(self.0.cast(), begin + length) }
        }
    }
}

impl PartialEq for Shared {
    fn eq(&self, other: &Shared) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Shared {}

static POOL: Pool = Pool::new();

/// The allocator for all slot sizes.
struct Pool {
    classes: [Mutex<Class>; MAX_SLOT_BYTES / STEP],
    extents: Mutex<Extents>,
}

/// A size class: the pages with slots of one size.
struct Class {
    /// Pages with a free slot. The last one is used next.
    available: Vec<NonNull<Page>>,
}

// SAFETY: the class owns its pages, and they are accessed only under its lock.
unsafe impl Send for Class {}

/// The header at the start of a page. Offsets are in steps from the page's start. It is accessed only under
/// the lock of the page's class.
#[repr(C)]
struct Page {
    /// The head of the free list, or 0 if it is empty. Each free slot holds the offset of the next in its
    /// first two bytes.
    free_list: u16,
    /// The offset of the first slot that has never been allocated.
    first_unused: u16,
    /// The number of allocated slots.
    allocated: u16,
    /// Its number within its extent.
    number: u16,
    /// Its extent's number.
    extent: u32,
    /// The page's index in `Class::available`, or `FULL` if it has no free slot.
    available_index: u32,
}

const FULL: u32 = u32::MAX;
/// The first slot's offset.
const FIRST_SLOT_OFFSET: u16 = size_of::<Page>().div_ceil(STEP) as u16;

const EXTENT_BYTES: usize = PAGES_PER_EXTENT * PAGE_BYTES;

const EXTENT: Layout = match Layout::from_size_align(EXTENT_BYTES, PAGE_BYTES) {
    Ok(layout) => layout,
    Err(_) => panic!("an extent's size and alignment are valid"),
};

/// Pages for all classes.
struct Extents {
    all: Vec<Extent>,
    /// The indexes in `all` of extents with an empty page. `unused` lists those that have been unmapped.
    available: Vec<u32>,
    unused: Vec<u32>,
}

/// A block of pages mapped from the kernel at once.
struct Extent {
    begin: NonNull<u8>,
    /// A bit for each page that is empty.
    empty_pages: u128,
    /// The extent's index in `Extents::available`, or `FULL` if it has no empty page.
    available_index: u32,
}

// SAFETY: `Extents` owns the extents. Their empty pages are accessed under its lock, and the other pages
// through their class.
unsafe impl Send for Extents {}

/// The slot size, in steps, for `size` bytes, which must be at least a header. `None` if it is too large for a slot.
fn slot_steps(size: usize) -> Option<usize> {
    (size <= MAX_SLOT_BYTES).then(|| size.div_ceil(STEP))
}

/// The layout of an allocation that is too large for a slot.
fn large_layout(size: usize) -> Layout {
    Layout::from_size_align(size, align_of::<u64>()).expect("no more than 4 GiB and a head")
}

fn allocate_large(layout: Layout) -> NonNull<u8> {
    // SAFETY: no layout here has size zero.
    let memory = unsafe { alloc(layout) };
    NonNull::new(memory).unwrap_or_else(|| handle_alloc_error(layout))
}

/// Maps an extent directly from the kernel. Once a larger block has been freed, glibc raises its `mmap` threshold and
/// puts blocks of this size on the heap, where their neighbours keep them from being returned to the system.
#[cfg(not(miri))]
fn map_extent() -> NonNull<u8> {
    let mapping_bytes = EXTENT_BYTES + PAGE_BYTES;
    // SAFETY: a new private mapping without a fixed address aliases nothing. The trimmed ends lie within it
    // and are unused.
    unsafe {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let Ok(mapping) = mmap_anonymous(std::ptr::null_mut(), mapping_bytes, protection, MapFlags::PRIVATE)
        else {
            handle_alloc_error(EXTENT)
        };

        let padding = mapping.cast::<u8>().align_offset(PAGE_BYTES);
        let begin = mapping.cast::<u8>().add(padding);

        let ends = [(mapping.cast::<u8>(), padding), (begin.add(EXTENT_BYTES), PAGE_BYTES - padding)];
        for (end, length) in ends.into_iter().filter(|(_, length)| *length > 0) {
            // If trimming fails (too many mappings), the excess is never touched, so it uses no memory.
            let _ = munmap(end.cast(), length);
        }

        NonNull::new(begin).unwrap_or_else(|| handle_alloc_error(EXTENT))
    }
}

/// # Safety
///
/// `begin` must come from `map_extent` and not have been unmapped, and nothing in the extent may still be in use.
#[cfg(not(miri))]
unsafe fn unmap(begin: NonNull<u8>) {
    // SAFETY: guaranteed by the caller. If unmapping fails (too many mappings), the addresses stay reserved
    // but the memory is released.
    unsafe {
        if munmap(begin.as_ptr().cast(), EXTENT_BYTES).is_err() {
            let _ = madvise(begin.as_ptr().cast(), EXTENT_BYTES, Advice::LinuxDontNeed);
        }
    }
}

/// Uses the global allocator, because Miri does not support these mappings.
#[cfg(miri)]
fn map_extent() -> NonNull<u8> {
    allocate_large(EXTENT)
}

/// # Safety
///
/// As above.
#[cfg(miri)]
unsafe fn unmap(begin: NonNull<u8>) {
    // SAFETY: guaranteed by the caller. The extent was allocated with this layout.
    unsafe { dealloc(begin.as_ptr(), EXTENT) }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Pool {
    const fn new() -> Pool {
        Pool {
            classes: [const { Mutex::new(Class { available: Vec::new() }) }; MAX_SLOT_BYTES / STEP],
            extents: Mutex::new(Extents { all: Vec::new(), available: Vec::new(), unused: Vec::new() }),
        }
    }

    /// Allocates `size` uninitialized bytes, aligned to four.
    fn allocate(&self, size: usize) -> NonNull<u8> {
        match slot_steps(size) {
            Some(steps) => locked(&self.classes[steps - 1]).allocate(steps, &self.extents),
            None => allocate_large(large_layout(size)),
        }
    }

    /// # Safety
    ///
    /// `memory` must come from this pool's `allocate` with the same size, must not have been freed, and must not
    /// be used again.
    unsafe fn free(&self, memory: NonNull<u8>, size: usize) {
        match slot_steps(size) {
            // SAFETY: guaranteed by the caller.
            Some(steps) => unsafe { locked(&self.classes[steps - 1]).free(memory, &self.extents) },
            // SAFETY: it was allocated with this layout in `allocate`.
            None => unsafe { dealloc(memory.as_ptr(), large_layout(size)) },
        }
    }
}

impl Class {
    fn allocate(&mut self, steps: usize, extents: &Mutex<Extents>) -> NonNull<u8> {
        let page = match self.available.last() {
            Some(page) => *page,
            None => {
                let page = locked(extents).allocate();
                self.available.push(page);
                page
            }
        };

        // SAFETY: the page belongs to this class, whose lock is held, and has space: either `free` is a freed slot, or
        // a whole slot starts at `first_unused`. Both lie within the page, and `page` is valid for all of it.
        unsafe {
            let fields = &mut *page.as_ptr();
            let slot = if fields.free_list == 0 {
                let slot = page.cast::<u8>().add(STEP * usize::from(fields.first_unused));
                fields.first_unused += steps as u16;
                slot
            } else {
                let slot = page.cast::<u8>().add(STEP * usize::from(fields.free_list));
                fields.free_list = slot.cast::<u16>().read();
                slot
            };

            fields.allocated += 1;
            if fields.free_list == 0 && STEP * (usize::from(fields.first_unused) + steps) > PAGE_BYTES {
                fields.available_index = FULL;
                self.available.pop();
            }

            slot
        }
    }

    /// # Safety
    ///
    /// `slot` must come from this class's `allocate`, must not have been freed, and must not be used again.
    unsafe fn free(&mut self, slot: NonNull<u8>, extents: &Mutex<Extents>) {
        let page_offset = slot.as_ptr().addr() % PAGE_BYTES;
        // SAFETY: pages are aligned to their size, so the slot's page starts `page_offset` bytes before it, in the same
        // allocation. Its header is accessed under the class's lock. The slot is unused and has at least two bytes.
        unsafe {
            let page = slot.sub(page_offset).cast::<Page>();
            let fields = &mut *page.as_ptr();
            slot.cast::<u16>().write(fields.free_list);
            fields.free_list = (page_offset / STEP) as u16;
            fields.allocated -= 1;

            if fields.available_index == FULL {
                fields.available_index = self.available.len() as u32;
                self.available.push(page);
            }

            if fields.allocated == 0 {
                let index = fields.available_index;
                self.available.swap_remove(index as usize);

                if let Some(moved) = self.available.get(index as usize) {
                    (*moved.as_ptr()).available_index = index;
                }
                locked(extents).free(page);
            }
        }
    }
}

impl Extents {
    /// Allocates an empty page, for a class that has no other page with a free slot.
    fn allocate(&mut self) -> NonNull<Page> {
        let number = self.available.last().copied().unwrap_or_else(|| self.add_extent());
        let extent = &mut self.all[number as usize];
        let page = extent.empty_pages.trailing_zeros() as u16;
        extent.empty_pages &= extent.empty_pages - 1;

        // SAFETY: the offset is that of an unused page within the extent.
        let begin = unsafe { extent.begin.add(PAGE_BYTES * usize::from(page)).cast::<Page>() };

        if extent.empty_pages == 0 {
            extent.available_index = FULL;
            self.available.pop();
        }

        let fields = Page {
            free_list: 0,
            first_unused: FIRST_SLOT_OFFSET,
            allocated: 0,
            number: page,
            extent: number,
            available_index: 0,
        };
        // SAFETY: as above. The start of a page is aligned for its header.
        unsafe { begin.write(fields) };

        begin
    }

    fn add_extent(&mut self) -> u32 {
        let extent = Extent {
            begin: map_extent(),
            empty_pages: u128::MAX,
            available_index: self.available.len() as u32,
        };
        let number = match self.unused.pop() {
            Some(number) => {
                self.all[number as usize] = extent;
                number
            }
            None => {
                self.all.push(extent);
                self.all.len() as u32 - 1
            }
        };

        self.available.push(number);
        number
    }

    /// # Safety
    ///
    /// `page` must come from `allocate` on these extents, must not have been freed, and must not be used again.
    unsafe fn free(&mut self, page: NonNull<Page>) {
        // SAFETY: guaranteed by the caller. These fields still hold what `allocate` wrote.
        let (number, page) = unsafe { (page.as_ref().extent, page.as_ref().number) };
        let extent = &mut self.all[number as usize];
        extent.empty_pages |= 1 << page;

        if extent.available_index == FULL {
            extent.available_index = self.available.len() as u32;
            self.available.push(number);
        }

        // Unmap an empty extent, unless no other extent has an empty page.
        if extent.empty_pages == u128::MAX && self.available.len() > 1 {
            let begin = extent.begin;
            let index = extent.available_index;
            self.available.swap_remove(index as usize);

            if let Some(moved) = self.available.get(index as usize) {
                self.all[*moved as usize].available_index = index;
            }

            self.unused.push(number);

            // SAFETY: the extent was mapped in `add_extent`, and all of its pages have been freed.
            unsafe { unmap(begin) };
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "threads of a test, which it joins")]
mod tests {
    use super::*;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    /// Bytes with a pattern that `has_pattern` can verify.
    fn patterned(length: usize, seed: u8) -> Shared {
        let bytes: Vec<u8> = (0..length).map(|at| seed.wrapping_add(at as u8)).collect();
        let (one, other) = bytes.split_at(length / 3);
        Shared::concat([one, &[], other])
    }

    fn has_pattern(shared: &Shared, length: usize, seed: u8) -> bool {
        shared.len() == length && (0..length).all(|at| shared[at] == seed.wrapping_add(at as u8))
    }

    /// Allocates random lengths, some too large for a slot, and frees them in random order.
    fn churn(seed: u64, turns: usize) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut live: Vec<(Shared, usize, u8)> = Vec::new();
        for _ in 0..turns {
            match rng.random_range(0..10) {
                0..5 => {
                    let max_length = if rng.random_bool(0.1) { 5_000 } else { 400 };
                    let length = rng.random_range(0..max_length);
                    let seed = rng.random();
                    live.push((patterned(length, seed), length, seed));
                }
                5 if !live.is_empty() => {
                    let at = rng.random_range(0..live.len());
                    live.push(live[at].clone());
                }
                _ if !live.is_empty() => {
                    let at = rng.random_range(0..live.len());
                    let (shared, length, seed) = live.swap_remove(at);
                    assert!(has_pattern(&shared, length, seed));
                }
                _ => {}
            }
        }

        assert!(live.iter().all(|(shared, length, seed)| has_pattern(shared, *length, *seed)));
    }

    #[test]
    fn bytes_survive_concurrent_churn() {
        let turns = if cfg!(miri) { 300 } else { 20_000 };
        let threads: Vec<_> = (0..4).map(|seed| std::thread::spawn(move || churn(seed, turns))).collect();
        for thread in threads {
            thread.join().unwrap();
        }
    }

    #[test]
    fn clone_copies_at_the_owner_limit() {
        for length in [100, 5_000] {
            let shared = patterned(length, 5);
            let before = shared.head().0.fetch_or(1 << 31, Ordering::Relaxed);
            let copy = shared.clone();
            assert_ne!(copy.as_ptr(), shared.as_ptr());
            assert_eq!(shared.owners(), (1 << 31) / ONE_OWNER + 1, "the copy is no owner of it");

            shared.head().0.store(before, Ordering::Relaxed);
            drop(shared);
            assert!(has_pattern(&copy, length, 5) && copy.owners() == 1);
        }
    }

    #[test]
    fn owner_on_another_thread_keeps_the_bytes() {
        let first = patterned(300, 7);
        let others: Vec<Shared> = (0..8).map(|_| first.clone()).collect();
        drop(first);
        let threads: Vec<_> =
            others.into_iter().map(|other| std::thread::spawn(move || has_pattern(&other, 300, 7))).collect();
        assert!(threads.into_iter().all(|thread| thread.join().unwrap()));
    }

    /// The number of pages in use, and the number of mapped extents.
    fn usage(pool: &Pool) -> (usize, usize) {
        let extents = locked(&pool.extents);
        let count = extents.all.len() - extents.unused.len();
        let live = (0..).zip(&extents.all).filter(|(number, _)| !extents.unused.contains(number));
        let empty: u32 = live.map(|(_, extent)| extent.empty_pages.count_ones()).sum();
        (count * PAGES_PER_EXTENT - empty as usize, count)
    }

    fn allocate_many(pool: &Pool, count: usize, size: usize) -> Vec<NonNull<u8>> {
        (0..count).map(|_| pool.allocate(size)).collect()
    }

    fn free_all(pool: &Pool, slots: impl IntoIterator<Item = NonNull<u8>>, size: usize) {
        for slot in slots {
            // SAFETY: the tests free each slot once, with its original size.
            unsafe { pool.free(slot, size) };
        }
    }

    #[test]
    fn empty_pages_are_reused_and_unmapped() {
        // Static like the real pool, because it never unmaps its last extent.
        static OWN: Pool = Pool::new();

        let pool = &OWN;
        let size = 320;
        let other_size = 100;
        let per_page = (PAGE_BYTES - STEP * usize::from(FIRST_SLOT_OFFSET)) / size;
        let page_count = 2 * PAGES_PER_EXTENT;
        let mut slots = allocate_many(pool, page_count * per_page, size);
        assert_eq!(usage(pool), (page_count, 2), "so many pages are full");

        let last_slot = slots.pop();
        free_all(pool, last_slot, size);
        slots.push(pool.allocate(size));
        assert_eq!(usage(pool), (page_count, 2), "the slot that was given back is taken again");

        // Free all but one slot of each page, so that none is empty. Then empty every other page.
        let (kept, freed): (Vec<_>, Vec<_>) =
            slots.into_iter().enumerate().partition(|(at, _)| at % per_page == 0);
        free_all(pool, freed.into_iter().map(|(_, slot)| slot), size);
        assert_eq!(usage(pool), (page_count, 2));

        let (kept, freed): (Vec<_>, Vec<_>) =
            kept.into_iter().partition(|(at, _)| (at / per_page).is_multiple_of(2));
        free_all(pool, freed.into_iter().map(|(_, slot)| slot), size);
        assert_eq!(usage(pool), (page_count / 2, 2));

        // Another size class reuses the empty pages, and the first one refills its remaining pages.
        let other_slots = allocate_many(
            pool,
            page_count / 2 * ((PAGE_BYTES - STEP * usize::from(FIRST_SLOT_OFFSET)) / other_size),
            other_size,
        );
        let refill_slots = allocate_many(pool, page_count / 2 * (per_page - 1), size);
        assert_eq!(usage(pool), (page_count, 2));

        free_all(pool, other_slots, other_size);
        free_all(pool, refill_slots, size);
        free_all(pool, kept.into_iter().map(|(_, slot)| slot), size);
        assert_eq!(usage(pool), (0, 1), "one extent is kept");
    }

    #[test]
    fn boundary_lengths_round_trip() {
        for length in [0, 1, 7, 8, 9, MAX_SLOT_BYTES - HEAD_BYTES, MAX_SLOT_BYTES - HEAD_BYTES + 1, 100_000] {
            let shared = patterned(length, 3);
            assert_eq!(shared.as_ptr().addr() % align_of::<u32>(), 0);
            assert!(has_pattern(&shared, length, 3) && shared == shared.clone());
        }
        assert_eq!(size_of::<Option<Shared>>(), size_of::<usize>());
    }
}
