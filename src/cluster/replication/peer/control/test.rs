//! The encoding of control requests and responses.

use super::*;
use leveret_topology::{NodeRecord, NodeState};

#[test]
fn requests_and_responses_round_trip_and_reject_truncation() {
    let node = NodeRecord {
        id: NodeId(3),
        name: "rabbit@c".into(),
        address: "c:25672".into(),
        token: 9,
        incarnation: 0,
        state: NodeState::Active,
    };
    let formation = Formation {
        cluster: 7,
        nodes: vec![node],
    };
    let requests = [
        PeerRequest::Hello,
        PeerRequest::Join {
            name: "rabbit@a".into(),
            address: "a:1".into(),
            token: 5,
        },
        PeerRequest::JoinOther {
            member: "b:1".into(),
        },
        PeerRequest::Recall {
            name: "rabbit@a".into(),
            token: 5,
            member: "b:1".into(),
        },
        PeerRequest::Usage,
        PeerRequest::Status,
        PeerRequest::Report,
        PeerRequest::Lease(LeaseRequest::Renew {
            node: NodeId(3),
            applied: 9,
            awaited: 7,
            excluded: vec![NodeId(1)],
        }),
        PeerRequest::Lease(LeaseRequest::Return(leveret_base::PipeId {
            node: NodeId(3),
            incarnation: 2,
        })),
        PeerRequest::Lease(LeaseRequest::Poll { applied: 9 }),
        PeerRequest::Lease(LeaseRequest::ConfirmService),
        PeerRequest::CheckIn { node: NodeId(3) },
        PeerRequest::Level,
        PeerRequest::LastSeen { node: NodeId(3) },
        PeerRequest::Identify(NodeIdentity {
            node: NodeId(3),
            name: "rabbit@c".into(),
            incarnation: 300,
            announced: true,
            stopping: false,
            reached: true,
        }),
        PeerRequest::Drain {
            node: "rabbit@a".into(),
            drain: true,
        },
        PeerRequest::Forget {
            node: "rabbit@a".into(),
        },
        PeerRequest::Place {
            leaves_messages: false,
            from: None,
            vhost: "/".into(),
            queue: "q".into(),
            sets: vec![SetId(2), SetId(1)],
            parts: 2,
        },
        PeerRequest::BareService(Bytes::from_static(b"which")),
        PeerRequest::Service(PeerService::ShardRead, Bytes::from_static(b"which")),
    ];
    for request in requests {
        let bytes = request.encode();
        // Earlier releases omit the last fields of `Place` if they have their default values.
        let optional = if matches!(request, PeerRequest::Place { .. }) {
            2
        } else {
            0
        };
        assert_eq!(PeerRequest::decode(&bytes), Ok(request));
        assert!((0..bytes.len() - optional).all(|cut| PeerRequest::decode(&bytes[..cut]).is_err()));
    }
    let responses = [
        PeerResponse::Hello {
            name: "rabbit@a".into(),
            token: 1,
            peers: vec!["a:1".into(), "b:1".into()],
            formed: Some(formation.clone()),
        },
        PeerResponse::Joined(NodeId(4), formation),
        PeerResponse::Acknowledged,
        PeerResponse::Lease(LeaseGrant {
            required: 9,
            validity: std::time::Duration::from_secs(3),
            visible: 7,
            excluded: vec![NodeId(1), NodeId(2)],
        }),
        PeerResponse::Level(ClusterLevel(2)),
        PeerResponse::LastSeen {
            incarnation: 4,
            held: vec![(SetId(0), 7), (SetId(2), 900)],
        },
        PeerResponse::Text("{}".into()),
        PeerResponse::Refused("no".into()),
        PeerResponse::Service(Bytes::from_static(b"these")),
        PeerResponse::Status(Box::default()),
    ];
    for response in responses {
        let bytes = response.encode();
        assert_eq!(PeerResponse::decode(&bytes), Ok(response));
        assert!((0..bytes.len()).all(|cut| PeerResponse::decode(&bytes[..cut]).is_err()));
    }
}
