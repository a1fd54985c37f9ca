//! Opens the sockets to one member, and logs why it cannot be reached.

use blockraft_dialler::CachingDnsResolver;
use parking_lot::Mutex;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{net::TcpStream, time::Instant};

/// How long a connection waits for the first lookup of a name. It is shorter than a probe, so that
/// the log can name the lookup as the cause.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member is unreachable before that is logged. A restart is usually quicker.
const OUTAGE_WARNING_DELAY: Duration = Duration::from_secs(3);
/// The reason for a failed probe whose connection has reported no error.
const NO_RESPONSE_REASON: &str = "no valid response to a probe: check the firewall, and that this is a member's RPC port without TLS";

/// Dials one member, and tracks its outages.
#[derive(Default)]
pub(super) struct MemberDialler {
    resolver: CachingDnsResolver,
    /// The last error of a connection since the previous probe.
    last_error: Mutex<Option<String>>,
    outage: Mutex<Option<Outage>>,
}

/// A series of failed probes.
struct Outage {
    address: Arc<str>,
    started_at: Instant,
    is_logged: bool,
}

impl MemberDialler {
    /// Returns a socket, and the IP address that was dialled for it.
    pub(super) async fn connect(&self, address: &str) -> Option<(TcpStream, SocketAddr)> {
        let attempt = |peer: SocketAddr| async move {
            TcpStream::connect(peer).await.map(|socket| (socket, peer))
        };
        let result = self.resolver.dial(address, LOOKUP_TIMEOUT, attempt).await;
        *self.last_error.lock() = result.as_ref().err().map(ToString::to_string);
        result.ok()
    }

    /// Returns whether a new connection to `address` would go to `peer` too.
    pub(super) fn leads_to(&self, address: &str, peer: SocketAddr) -> bool {
        self.resolver.leads_to(address, peer)
    }

    /// Records whether a probe got a response, and logs the start and the end of an outage.
    pub(super) fn report_probe(&self, address: &Arc<str>, has_responded: bool) {
        let error = self.last_error.lock().take();
        let previous = self.outage.lock().take().filter(|outage| outage.address == *address);
        if has_responded {
            if let Some(outage) = previous.filter(|outage| outage.is_logged) {
                let seconds = outage.started_at.elapsed().as_secs();
                tracing::info!(%address, seconds, "the cluster address reaches a member again");
            }
            return;
        }

        let mut outage = previous.unwrap_or_else(|| Outage {
            address: address.clone(),
            started_at: Instant::now(),
            is_logged: false,
        });
        if !outage.is_logged && outage.started_at.elapsed() >= OUTAGE_WARNING_DELAY {
            let reason = error.as_deref().unwrap_or(NO_RESPONSE_REASON);
            tracing::warn!(%address, reason, "the cluster address cannot reach a member");
            outage.is_logged = true;
        }
        *self.outage.lock() = Some(outage);
    }
}
