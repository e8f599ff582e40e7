//! Tests of the data directory and its identity.

use super::*;
use leveret_topology::{NodeRecord, NodeState};

fn membership() -> Membership {
    let node = NodeRecord {
        id: NodeId(2),
        name: "n".into(),
        address: "a".into(),
        token: 3,
        incarnation: 0,
        state: NodeState::Active,
    };
    Membership {
        node: NodeId(2),
        formation: Formation {
            cluster: 5,
            nodes: vec![node],
        },
    }
}

#[test]
fn node_meta_encoding_is_stable() {
    let first = ClusterLevel::FIRST;
    let bytes = encode(4, 3, Some(&membership()), first);
    assert_eq!(
        &bytes[..bytes.len() - 4],
        b"LVRTNODE\x02\0\0\0\x02\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x18\0\0\0\
          \x05\0\0\0\0\0\0\0\x01\x02\x01n\x01a\x03\0\0\0\0\0\0\0\0\0"
    );
    let meta = Meta {
        incarnation: 4,
        token: 3,
        membership: Some(membership()),
        level: first,
    };
    assert_eq!(decode(&bytes), Some(meta));
    for offset in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[offset] ^= 1;
        assert_eq!(decode(&changed), None, "byte {offset}");
        assert_eq!(decode(&bytes[..offset]), None);
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn other_users_cannot_enter_a_new_or_an_existing_data_directory() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    StoredIdentity::open(&DataDirectory::take(&dir, Duration::ZERO).unwrap()).unwrap();
    assert_eq!(mode(&dir), 0o700);
    for (before, after) in [(0o755, 0o700), (0o750, 0o750), (0o777, 0o770)] {
        fs::set_permissions(&dir, fs::Permissions::from_mode(before)).unwrap();
        DataDirectory::take(&dir, Duration::from_secs(30)).unwrap();
        assert_eq!(mode(&dir), after, "{before:o}");
    }
}

#[test]
fn a_directory_with_other_files_stays_open_and_only_the_nodes_data_is_closed() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    fs::write(dir.join("notes.txt"), "").unwrap();
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    assert!(!DataDirectory::take(dir, Duration::ZERO).unwrap().has_sets());
    assert_eq!(mode(dir), 0o755);
    for name in PRIVATE_DIRS {
        assert_eq!(mode(&dir.join(name)) & 0o007, 0, "{name}");
    }
}

#[test]
fn directory_of_a_newer_release_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDirectory::take(dir.path(), Duration::ZERO).unwrap();
    let mut identity = StoredIdentity::open(&data_dir).unwrap();
    identity.raise(ClusterLevel::NEWEST).unwrap();
    assert_eq!(
        StoredIdentity::open(&data_dir).unwrap().level,
        ClusterLevel::NEWEST
    );
    let next = ClusterLevel(ClusterLevel::NEWEST.0 + 1);
    identity.raise(next).unwrap();
    let path = dir.path().join("node.meta");
    let before = fs::read(&path).unwrap();
    let refused = StoredIdentity::open(&data_dir).unwrap_err();
    assert!(matches!(refused, IdentityError::Newer { level, .. } if level == next));
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[test]
fn each_start_is_a_new_incarnation_and_the_directory_is_locked() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDirectory::take(dir.path(), Duration::ZERO).unwrap();
    let mut first = StoredIdentity::open(&data_dir).unwrap();
    assert_eq!((first.incarnation, &first.membership), (1, &None));
    let pipe = first.join(membership()).unwrap();
    assert_eq!((pipe.node, pipe.incarnation), (NodeId(2), 1));
    assert!(matches!(
        DataDirectory::take(dir.path(), Duration::ZERO),
        Err(IdentityError::InUse(_))
    ));
    let token = first.token;
    drop(first);
    // The directory stays locked after the identity is dropped.
    assert!(matches!(
        DataDirectory::take(dir.path(), Duration::ZERO),
        Err(IdentityError::InUse(_))
    ));
    // A start that fails before it has joined does not count.
    StoredIdentity::open(&data_dir).unwrap();
    let second = StoredIdentity::open(&data_dir).unwrap();
    assert_eq!((second.incarnation, second.token), (2, token));
    assert_eq!(second.membership, Some(membership()));
    drop((second, data_dir));
    let data_dir = DataDirectory::take(dir.path(), Duration::ZERO).unwrap();
    fs::write(dir.path().join("node.meta"), b"something else").unwrap();
    assert!(matches!(
        StoredIdentity::open(&data_dir),
        Err(IdentityError::Unknown(_))
    ));
    // A directory with a corrupt identity can still be wiped.
    fs::create_dir_all(dir.path().join("sets/1")).unwrap();
    fs::write(dir.path().join("join"), "a:1\n1\n").unwrap();
    data_dir.forget().unwrap();
    data_dir.forget().unwrap();
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
    assert_eq!(left.len(), 1, "the lock");
    let third = StoredIdentity::open(&data_dir).unwrap();
    assert_eq!((third.incarnation, third.token == token), (1, false));
}
