//! Connections through an HTTP proxy. The proxy forwards plain requests, and opens a tunnel for those under TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::TokioIo;
use tower_service::Service;

use super::{
    Connector, HttpClient, HttpClientError, PooledConnection, connect_tcp, error_chain,
    split_credentials,
};
use crate::tls::TlsClient;
use leveret_runtime::Supervisor;

async fn connect_to_proxy(proxy: Uri) -> io::Result<PooledConnection> {
    let socket = connect_tcp(&proxy).await?;
    Ok(PooledConnection(TokioIo::new(Box::new(socket)), true))
}

impl HttpClient {
    /// Like [`Self::with_tls`], but every request goes through the `proxy`. That is an `http` URL, which may have a login.
    ///
    /// # Errors
    /// [`HttpClientError::InvalidUrl`].
    pub fn with_proxy(
        supervisor: &Supervisor,
        timeout: Duration,
        tls: TlsClient,
        proxy: &str,
    ) -> Result<Self, HttpClientError> {
        let proxy = proxy.parse().map_err(|_| HttpClientError::InvalidUrl)?;
        let (proxy, proxy_login) = split_credentials(&proxy)?;
        let to_proxy = Connector(Arc::new(|proxy| Box::pin(connect_to_proxy(proxy))));
        let tunnel = Tunnel::new(proxy.clone(), to_proxy);
        let tunnel = proxy_login.iter().cloned().fold(tunnel, Tunnel::with_auth);
        let connector = Connector(Arc::new(move |url: Uri| {
            if url.scheme_str() != Some("https") {
                return Box::pin(connect_to_proxy(proxy.clone()));
            }
            let (opening, tls) = (tunnel.clone().call(url.clone()), tls.clone());
            Box::pin(async move {
                let opened = opening.await;
                let opened = opened.map_err(|error| io::Error::other(error_chain(&error)))?;
                let host = url.host().unwrap_or_default();
                let socket = tls.connect(host, opened.0.into_inner()).await?;
                Ok(PooledConnection::direct(socket))
            })
        }));
        Ok(Self {
            proxy_login,
            ..Self::with_connector(supervisor, timeout, connector)
        })
    }
}
