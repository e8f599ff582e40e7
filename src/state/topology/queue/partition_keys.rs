//! Names for a queue's partitions that stay the same when they move. Receipts and the assignment of message groups use them.

use leveret_base::SetId;
use leveret_base::coding::{CodecError, Fixed, Format, List, Reader, Stored};

/// The key that a queue's partition has, or would get, in each broker set. At first that is the set's ID. A transfer exchanges the keys of
/// its two sets, so no two sets ever have the same.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionKeys(Box<[(SetId, SetId)]>);

impl PartitionKeys {
    /// Returns the key of the partition in a broker set.
    #[must_use]
    pub fn key_in(&self, set: SetId) -> SetId {
        self.0
            .iter()
            .find(|(of, _)| *of == set)
            .map_or(set, |(_, key)| *key)
    }

    /// Returns the broker set of the partition with this key.
    #[must_use]
    pub fn set_of(&self, key: SetId) -> SetId {
        self.0
            .iter()
            .find(|(_, own)| *own == key)
            .map_or(key, |(set, _)| *set)
    }

    pub(crate) fn exchange(&mut self, from: SetId, to: SetId) {
        let others = self
            .0
            .iter()
            .copied()
            .filter(|(set, _)| ![from, to].contains(set));
        let all = others.chain([(from, self.key_in(to)), (to, self.key_in(from))]);
        self.0 = all.filter(|(set, key)| set != key).collect();
    }
}

impl Stored for PartitionKeys {
    fn put(&self, out: &mut Vec<u8>) {
        List::<(Fixed, Fixed)>::put(&self.0.to_vec(), out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        List::<(Fixed, Fixed)>::get(from).map(|keys: Vec<_>| Self(keys.into()))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_partition_keeps_its_key_when_another_takes_its_place() {
        let (mut keys, mut bytes) = (PartitionKeys::default(), Vec::new());
        for (from, to) in [(1, 3), (2, 1), (3, 4)] {
            keys.exchange(SetId(from), SetId(to));
        }
        assert_eq!([1, 2].map(|key| keys.set_of(SetId(key)).0), [4, 1]);
        assert_eq!(
            [1, 2, 3, 4, 5].map(|set| keys.key_in(SetId(set)).0),
            [2, 3, 4, 1, 5]
        );
        keys.put(&mut bytes);
        assert_eq!(PartitionKeys::get(&mut Reader::new(&bytes)).unwrap(), keys);
    }
}
