//! Nodes that share a secret talk under TLS, and tell a stranger nothing.

use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::{PeerHub, PeerLinks, PeerSecurity, serve};
use leveret_base::ClusterLevel;
use leveret_net::tls::{InterNodeTls, TlsMismatch};
use leveret_runtime::Supervisor;

pub(super) fn security(own: &str, accepted: &str) -> PeerSecurity {
    PeerSecurity::new(own, InterNodeTls::from_secret(own, accepted).unwrap())
        .with_accepted_secret(accepted)
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

async fn call(client: &PeerSecurity, server: &PeerSecurity) -> Result<(), String> {
    let ((listener, address), hub) = (listen().await, Arc::new(PeerHub::default()));
    hub.set_control_handler(Arc::new(|request| Box::pin(async { request })));
    tokio::spawn(serve(
        listener,
        hub,
        Arc::default(),
        server.clone(),
        Supervisor::default(),
    ));
    let links = PeerLinks::new(Arc::default(), client.clone());
    let response = links.control(&address, Bytes::from_static(b"hello")).await;
    response.map(drop).map_err(|error| error.text)
}

#[tokio::test]
async fn only_nodes_in_neighbouring_steps_of_a_change_of_the_secret_connect() {
    let steps = [("old", ""), ("old", "new"), ("new", "old"), ("new", "")]
        .map(|(own, accepted)| security(own, accepted));
    for (at, client) in steps.iter().enumerate() {
        for (other, server) in steps.iter().enumerate() {
            let result = call(client, server).await;
            assert_eq!(
                result.is_ok(),
                at.abs_diff(other) <= 1,
                "{at} to {other}: {result:?}"
            );
        }
    }
    assert!(
        call(&steps[0], &steps[3])
            .await
            .unwrap_err()
            .contains(&TlsMismatch::WrongSecret.to_string())
    );
}

#[tokio::test]
async fn a_listener_without_tls_gets_only_a_handshake() {
    let (listener, address) = listen().await;
    let stranger = tokio::spawn(async move {
        let mut stream = listener.accept().await.unwrap().0;
        stream
            .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
            .await
            .unwrap();
        (stream.read_u8().await.unwrap(), stream, listener)
    });
    let links = PeerLinks::new(Arc::default(), security("secret", ""));
    let error = links.control(&address, Bytes::new()).await.unwrap_err();
    assert!(
        error.cause == leveret_raft::TransportCause::WithoutTls,
        "{error}"
    );
    assert_eq!(stranger.await.unwrap().0, 22);
}

#[tokio::test]
async fn plaintext_is_allowed_only_on_the_word_of_a_member_and_until_level_9() {
    let earlier_release = PeerSecurity::new("secret", InterNodeTls::default());
    earlier_release.allow_plaintext();
    let [upgraded, new] = [(); 2].map(|()| security("secret", ""));
    upgraded.allow_plaintext();
    assert!(call(&earlier_release, &new).await.is_err());
    assert_eq!(call(&new, &upgraded).await, Ok(()));
    assert_eq!(call(&earlier_release, &new).await, Ok(()));
    new.note_level(ClusterLevel::NINTH);
    assert_eq!(call(&new, &upgraded).await, Ok(()));
    assert!(call(&earlier_release, &new).await.is_err());
}
