//! Tests of the permission checks.

use super::*;

#[test]
fn permission_patterns_and_passwords_are_checked() {
    let mut topology = open();
    for (pattern, name, allowed) in [
        ("", "q", false),
        ("", "", true),
        ("^a", "ab", true),
        ("b", "abc", true),
        ("(", "(", false),
    ] {
        run(
            &mut topology,
            TopologyCommand::SetPermissions {
                user: "guest".into(),
                vhost: "/".into(),
                configure: String::new(),
                write: String::new(),
                read: pattern.into(),
            },
        )
        .unwrap();
        let check = topology.access(&user("guest")).check_permission(
            "/",
            Resource::Queue(name),
            Permission::Read,
        );
        assert_eq!(check.is_ok(), allowed, "{pattern:?} on {name:?}");
    }
    let denied = topology.access(&user("u")).check_permission(
        "/",
        Resource::Exchange(""),
        Permission::Write,
    );
    let text = "write access to exchange 'amq.default' in vhost '/' refused for user 'u'";
    assert_eq!(denied.unwrap_err().text, text);
    assert!(
        topology
            .user_table()
            .authenticate("guest", "secret")
            .is_some()
    );
    assert!(
        topology
            .user_table()
            .authenticate("guest", "wrong")
            .is_none()
    );
    assert!(
        topology
            .user_table()
            .authenticate("unknown", "secret")
            .is_none()
    );
    run(
        &mut topology,
        TopologyCommand::PutUser {
            name: "t".into(),
            password_hash: "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR".into(),
            tags: vec![],
        },
    )
    .unwrap();
    assert!(topology.user_table().authenticate("t", "test12").is_some());
}

#[test]
fn forbidden_exchange_operations_are_reported_before_missing_permissions() {
    let topology = open();
    let default = "operation not permitted on the default exchange";
    let declare = |kind, name| {
        topology
            .access(&user("unknown"))
            .check_declare_exchange("/", kind, name)
    };
    let delete = |name| {
        topology
            .access(&user("unknown"))
            .check_delete_exchange("/", name)
    };
    let unpermitted = "configure access to exchange 'x' in vhost '/' refused for user 'unknown'";
    let system = "deletion of system exchange 'amq.topic' in vhost '/' not allowed";
    for (checked, text) in [
        (declare("odd", ""), "unknown exchange type 'odd'"),
        (declare("direct", ""), default),
        (declare("direct", "x"), unpermitted),
        (delete(""), default),
        (delete("amq.topic"), system),
        (delete("x"), unpermitted),
    ] {
        assert_eq!(checked.unwrap_err().text, text);
    }
    let bind = |name: &str, source: &str| {
        let bind = Bind {
            vhost: "/".into(),
            source: source.into(),
            destination: Destination::Queue("q".into()),
            routing_key: String::new(),
            arguments: none(),
            session: SessionId(7),
        };
        topology.access(&user(name)).check_bind(&bind)
    };
    let write = "write access to queue 'q' in vhost '/' refused for user 'unknown'";
    assert_eq!(bind("unknown", "").unwrap_err().text, write);
    assert_eq!(bind("guest", "").unwrap_err().text, default);
    assert_eq!(bind("guest", "x"), Ok(()));
}
