//! An array indexed by ID that is read without a lock, and allocates its pages when they are first used.

use std::sync::OnceLock;

const PAGE_SIZE: usize = 1024;

/// One value for each ID up to a maximum. A value never moves, so references to it live as long as the array.
#[derive(Debug)]
pub struct Slots<T> {
    /// The first page is always allocated, because most clusters need no other.
    first: Box<[T]>,
    later: Box<[OnceLock<Box<[T]>>]>,
}

fn new_page<T: Default>() -> Box<[T]> {
    (0..PAGE_SIZE).map(|_| T::default()).collect()
}

impl<T: Default> Slots<T> {
    /// Creates an array that covers at least the IDs up to `id_max`.
    pub fn new(id_max: usize) -> Self {
        Self {
            first: new_page(),
            later: (0..id_max / PAGE_SIZE).map(|_| OnceLock::new()).collect(),
        }
    }

    /// Returns the value for `id`, or `None` if its page was never used.
    #[inline]
    pub fn get(&self, id: usize) -> Option<&T> {
        self.first.get(id).or_else(|| {
            let page = self.later.get(id / PAGE_SIZE - 1)?;
            page.get()?.get(id % PAGE_SIZE)
        })
    }

    /// Returns the value for `id`, or `None` if the ID is out of range.
    pub fn get_or_allocate(&self, id: usize) -> Option<&T> {
        self.first.get(id).or_else(|| {
            let page = self.later.get(id / PAGE_SIZE - 1)?;
            page.get_or_init(new_page).get(id % PAGE_SIZE)
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_id_up_to_the_maximum_has_its_own_slot() {
        let slots = Slots::<OnceLock<usize>>::new(5000);
        assert!(slots.get(1024).is_none());
        for id in 0..=5000 {
            slots.get_or_allocate(id).unwrap().set(id).unwrap();
        }
        assert!((0..=5000).all(|id| slots.get(id).unwrap().get() == Some(&id)));
        assert!(slots.get_or_allocate(6000).is_none());
    }
}
