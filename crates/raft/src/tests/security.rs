//! Mutual TLS between members: which certificates are accepted, and the errors that both sides
//! report.
#![expect(clippy::disallowed_methods, reason = "these tests write certificate files")]

use super::harness::{CLUSTER, Echo, PATIENCE};
use crate::{
    Plane, Rejection, Security, Spawner, TlsOptions, Transport, TransportConfig, TransportError,
};
use blockraft_primitives::NodeId;
use blockraft_storage::Identity;
use bytes::Bytes;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use std::{fs, path::Path, sync::Arc};
use tempfile::TempDir;

/// A certificate authority that writes its certificates into a temporary directory.
struct Authority {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let dir = TempDir::new().unwrap();
        let key = KeyPair::generate().unwrap();
        fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    /// Writes a valid or an expired certificate for `name`.
    fn certify(&self, file: &str, name: &str, is_valid: bool) {
        self.certify_with(file, name, |params| {
            params.not_after = date_time_ymd(if is_valid { 2200 } else { 2001 }, 1, 1);
        });
    }

    fn certify_with(&self, file: &str, name: &str, change: impl FnOnce(&mut CertificateParams)) {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        let write = |name: String, text| fs::write(self.dir.path().join(name), text).unwrap();
        write(format!("{file}.key"), key.serialize_pem());
        write(format!("{file}.pem"), cert.pem());
    }

    fn options(&self, file: &str) -> TlsOptions {
        let path = |name: String| Path::join(self.dir.path(), name);
        TlsOptions {
            ca: path("ca.pem".to_owned()),
            cert: path(format!("{file}.pem")),
            key: path(format!("{file}.key")),
            optional: false,
        }
    }

    fn security(&self, node_id: NodeId) -> Security {
        let name = format!("node-{node_id}");
        self.certify(&name, &name, true);
        Security::with_certificates(self.options(&name)).unwrap()
    }
}

fn optional(authority: &Authority, node_id: NodeId) -> Security {
    authority.security(node_id);
    let options = authority.options(&format!("node-{node_id}"));
    Security::with_certificates(TlsOptions { optional: true, ..options }).unwrap()
}

fn transport(node_id: NodeId, security: Security) -> (Transport, Spawner) {
    let identity = Identity { cluster_id: CLUSTER, node_id };
    let spawner = Spawner::default();
    let config = TransportConfig { security, ..TransportConfig::default() };
    (Transport::new(identity, config, spawner.clone()), spawner)
}

/// Sends a request from node 2 to node 1 with the given security settings and returns the result.
async fn ask(first: Security, second: Security) -> Result<Bytes, TransportError> {
    let (server, spawner) = transport(1, first);
    let (client, other) = transport(2, second);
    let listener = Transport::bind("127.0.0.1:0").await.unwrap();
    let address = server.serve(listener, Arc::new(Echo)).unwrap().to_string();
    client.set_address(1, &address);
    let response = client.request(1, Plane::Data, 1, Bytes::from("hello"), PATIENCE).await;
    spawner.stop.cancel();
    other.stop.cancel();
    response
}

fn refusal(response: Result<Bytes, TransportError>) -> String {
    response.expect_err("refused").to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_certificates_from_the_same_ca_connect() {
    let authority = Authority::new();
    let response = ask(authority.security(1), authority.security(2)).await;
    assert_eq!(response, Ok(Bytes::from("hello")));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_certificate_is_rejected_with_a_reason() {
    let authority = Authority::new();
    let response = ask(authority.security(1), Security::default()).await;
    let rejection = Rejection::Refused(8);
    assert_eq!(response, Err(TransportError::Rejected { peer: 1, rejection }));
    let response = ask(Security::default(), authority.security(2)).await;
    assert_eq!(
        refusal(response),
        "node 1 is unreachable: the peer closed the connection during the TLS handshake: it is shutting down or has no certificate"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn members_connect_at_every_stage_of_a_tls_rollout() {
    let authority = Authority::new();
    for (first, second) in [
        (optional(&authority, 1), Security::default()),
        (Security::default(), optional(&authority, 2)),
        (optional(&authority, 1), authority.security(2)),
        (authority.security(1), optional(&authority, 2)),
    ] {
        assert_eq!(ask(first, second).await, Ok(Bytes::from("hello")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_certificates_are_rejected_with_a_reason() {
    let authority = Authority::new();
    let foreign = Authority::new();
    let security_with = |name, is_valid| {
        let file = format!("wrong-{name}-{is_valid}");
        authority.certify(&file, name, is_valid);
        Security::with_certificates(authority.options(&file)).unwrap()
    };
    for (security, reason) in [
        (foreign.security(2), "the peer's certificate is not of this cluster's authority"),
        (security_with("node-2", false), "by the peer's clock it has expired or is not valid yet"),
        (
            security_with("node-3", true),
            "the peer says that this node's certificate is another member's",
        ),
    ] {
        let message = refusal(ask(authority.security(1), security).await);
        assert!(message.ends_with(reason), "{reason}: {message}");
    }
    for (security, reason) in [
        (foreign.security(1), "the peer's certificate is not of this cluster's authority"),
        (
            security_with("node-1", false),
            "the peer's certificate has expired on Jan  1 00:00:00 2001 +00:00",
        ),
        (security_with("node-3", true), "the peer's certificate was not issued for `node-1`"),
    ] {
        let message = refusal(ask(security, authority.security(2)).await);
        assert!(message.ends_with(reason), "{reason}: {message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_started_with_an_expired_certificate_reloads_a_valid_one() {
    let authority = Authority::new();
    authority.certify("node-2", "node-2", false);
    let second = Security::with_certificates(authority.options("node-2")).unwrap();
    assert!(ask(authority.security(1), second.clone()).await.is_err());
    authority.certify("node-2", "node-2", true);
    assert_eq!(second.renew(2), Ok(()));
    assert_eq!(ask(authority.security(1), second).await, Ok(Bytes::from("hello")));
}

fn copy(from: &Authority, to: &Authority, files: &[&str]) {
    for file in files {
        fs::copy(from.dir.path().join(file), to.dir.path().join(file)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_certificate_that_peers_would_reject_is_not_loaded() {
    let authority = Authority::new();
    let foreign = Authority::new();
    let first = authority.security(1);
    let second = authority.security(2);
    foreign.security(2);
    let reissue =
        |change: fn(&mut CertificateParams)| authority.certify_with("node-2", "node-2", change);
    let cert = authority.options("node-2").cert;
    let renewals: [(&dyn Fn(), &str); 9] = [
        (&|| reissue(|p| p.not_after = date_time_ymd(2001, 1, 1)), "has expired on Jan  1"),
        (&|| reissue(|p| p.not_before = date_time_ymd(2200, 1, 1)), "is not valid before Jan  1"),
        (
            &|| reissue(|p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
            "lacks a usage",
        ),
        (
            &|| reissue(|p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]),
            "lacks a usage",
        ),
        (&|| authority.certify("node-2", "node-3", true), "was not issued for `node-2`"),
        (&|| fs::write(&cert, "no certificate").unwrap(), "no certificate found in the file"),
        (&|| copy(&foreign, &authority, &["node-2.pem"]), "does not match this certificate"),
        (&|| copy(&foreign, &authority, &["node-2.key"]), "is not of this cluster's authority"),
        (&|| copy(&foreign, &authority, &["ca.pem"]), "both belong to another authority"),
    ];
    for (renew, reason) in renewals {
        renew();
        let message = second.renew(2).unwrap_err();
        assert!(message.contains(reason) && message.contains("node-2.pem"), "{reason}: {message}");
        assert_eq!(ask(first.clone(), second.clone()).await, Ok(Bytes::from("hello")), "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_connect_at_every_stage_of_ca_rotation() {
    let old = Authority::new();
    let new = Authority::new();
    let members = [1, 2].map(|id| (id, old.security(id), new.security(id)));
    let ca =
        |authority: &Authority| fs::read_to_string(authority.dir.path().join("ca.pem")).unwrap();
    let steps: [&dyn Fn(); 3] = [
        // Both CAs with a byte-order mark each, as if saved by an editor and joined with `cat`.
        &|| {
            fs::write(
                old.dir.path().join("ca.pem"),
                format!("\u{feff}{}\u{feff}{}", ca(&old), ca(&new)),
            )
            .unwrap()
        },
        &|| copy(&new, &old, &["node-1.pem", "node-1.key", "node-2.pem", "node-2.key"]),
        &|| copy(&new, &old, &["ca.pem"]),
    ];
    for step in steps {
        step();
        for (id, security, _) in &members {
            assert_eq!(security.renew(*id), Ok(()));
            assert!(ask(members[0].1.clone(), members[1].1.clone()).await.is_ok());
        }
    }
    assert!(
        ask(members[0].1.clone(), members[1].2.clone()).await.is_ok(),
        "only the new one is left"
    );
}

#[test]
fn pem_files_with_windows_encodings_are_accepted() {
    let authority = Authority::new();
    authority.security(1);
    let options = authority.options("node-1");
    for path in [&options.ca, &options.cert, &options.key] {
        let text = format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
        fs::write(path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
    }
    Security::with_certificates(options).unwrap();
}

#[test]
fn invalid_handshake_preamble_is_diagnosed() {
    for (got, cause) in [
        ([22, 3, 1, 0, 205, 1, 0, 0], "this node has no certificate"),
        (*b"HTTP/1.1", "it speaks HTTP"),
        (*b"SSH-\x1b[2J", r#"it opened with "SSH-\x1b[2J""#),
    ] {
        let message = Rejection::Magic { got }.to_string();
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn a_cluster_mismatch_names_the_settings_to_check() {
    let text = Rejection::Cluster { got: [1; 32].into(), expected: [2; 32].into() }.to_string();
    assert!(text.contains("--cluster-name") && text.contains("genesis"), "{text}");
}
