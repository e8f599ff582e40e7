//! The counters by which readers of the topology notice its changes.

/// See [`Topology::version`](crate::Topology::version) and the methods beside it. Snapshots store only the first counter.
#[derive(Debug, Default)]
pub(crate) struct Version {
    all: u64,
    parts: u64,
    policies: u64,
    access: u64,
}

impl Version {
    pub fn restored(all: u64) -> Self {
        Self {
            all,
            ..Self::default()
        }
    }

    pub fn all(&self) -> u64 {
        self.all
    }

    pub fn parts(&self) -> u64 {
        self.parts
    }

    pub fn policies(&self) -> u64 {
        self.policies
    }

    pub fn access(&self) -> u64 {
        self.access
    }

    pub fn bump(&mut self) {
        self.all = self.all.wrapping_add(1);
    }

    pub fn bump_parts(&mut self) {
        self.parts += 1;
    }

    pub fn bump_policies(&mut self) {
        self.policies += 1;
    }

    pub fn bump_access(&mut self) {
        self.access += 1;
    }

    /// Raises the counters that snapshots do not store above those of `replaced`.
    pub fn continue_after(&mut self, replaced: &Self) {
        self.parts = replaced.parts + 1;
        self.policies = replaced.policies + 1;
        self.access = replaced.access + 1;
    }
}
