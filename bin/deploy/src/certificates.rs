//! `blockraft cluster ca|cert`: certificates for the connections between a cluster's members.
//!
//! Each cluster has its own certificate authority. A machine is authenticated as a member by a
//! certificate from it.

use alloy_primitives::{B256, keccak256};
use anyhow::{Context, ensure};
use blockraft_host::text_file;
use blockraft_options::{CertificateAuthorityArgs, DEFAULT_CLUSTER_NAME, MemberCertificateArgs};
use blockraft_primitives::NodeId;
use blockraft_storage::{AtomicFileWriter, create_dirs_durably};
use blockraft_terminal::terminal_output::{self, OutputFormat};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde::Serialize;
use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use x509_parser::{pem::Pem, time::ASN1Time};

pub(super) const CA_CERT_FILE: &str = "ca.pem";
pub(super) const CA_KEY_FILE: &str = "ca.key";
/// Temporary file name of the CA certificate until its private key is on disk. The staged file
/// proves that a key without a certificate was left by an interrupted `cluster ca`.
const STAGED_CA_CERT_FILE: &str = "ca.pem.staged";
const ONE_DAY: Duration = Duration::from_secs(86_400);
/// The tolerated difference between the clocks of machines.
const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(3_600);
/// The remaining validity below which an authority that shortens a certificate causes a warning.
const AUTHORITY_WARNING_PERIOD: Duration = Duration::from_secs(365 * 86_400);
/// The remaining validity below which `cluster apply` renews a member's certificate.
const RENEWAL_PERIOD: Duration = Duration::from_secs(60 * 86_400);
/// Validity in days of CA and member certificates that are created automatically.
pub const AUTO_CERT_VALIDITY_DAYS: u32 = 3650;

/// Paths of a member's TLS files: the authority's certificate, and its own certificate and key.
/// They are serialised as keys of `node.toml`.
#[derive(Debug, Serialize)]
pub struct MemberTlsFiles {
    #[serde(rename = "raft-tls-ca")]
    pub(crate) ca: PathBuf,
    #[serde(rename = "raft-tls-cert")]
    pub(crate) cert: PathBuf,
    /// The member's private key.
    #[serde(rename = "raft-tls-key")]
    pub key: PathBuf,
}

/// A certificate and its private key, in PEM.
#[derive(Clone, Default)]
pub(super) struct CertifiedKey {
    pub(super) cert: String,
    pub(super) key: String,
}

/// A certificate authority with its private key.
pub(super) struct CertificateAuthority {
    dir: PathBuf,
    pem: String,
    cluster_name: String,
    /// The end of the authority, which no certificate of it outlasts.
    expires_at: ASN1Time,
    /// The public half of the issuer's key.
    public_key: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

pub(super) fn run_ca(args: &CertificateAuthorityArgs, format: OutputFormat) -> anyhow::Result<()> {
    let CertificateAuthorityArgs { dir, cluster_name, days } = args;
    create_certificate_authority(dir, cluster_name, *days)?;
    let cert = dir.join(CA_CERT_FILE);
    let key = dir.join(CA_KEY_FILE);
    match format {
        OutputFormat::Json => {
            terminal_output::print_json(&serde_json::json!({ "ca": cert, "key": key }))
        }
        OutputFormat::Text => terminal_output::print_result(&format!(
            "{} is the certificate authority of cluster {cluster_name}; keep {} off the members' machines\n\n\
             next, issue a certificate for each member:\n  \
             blockraft cluster cert --dir {} --node-id 1,2,3",
            cert.display(),
            key.display(),
            terminal_output::shell_quote(dir),
        )),
    }
    Ok(())
}

pub(super) fn run_cert(args: &MemberCertificateArgs, format: OutputFormat) -> anyhow::Result<()> {
    let MemberCertificateArgs { dir, node_id, missing, days } = args;
    ensure!(!node_id.contains(&0), "the node id must be at least 1");
    let issued = if *missing {
        ensure_authority_of_existing_certificates(dir, node_id)?;
        create_missing_certificates(dir, node_id, *days)?
    } else {
        issue_member_certificates(dir, node_id, *days)?
    };
    match format {
        OutputFormat::Json => {
            let file = |(id, files): (&NodeId, &MemberTlsFiles)| {
                let MemberTlsFiles { ca, cert, key } = files;
                serde_json::json!({ "nodeId": id, "ca": ca, "cert": cert, "key": key })
            };
            terminal_output::print_json(&node_id.iter().zip(&issued).map(file).collect::<Vec<_>>());
        }
        OutputFormat::Text => {
            let mut text = String::new();
            for MemberTlsFiles { cert, key, .. } in &issued {
                text += &format!("{} {}\n", cert.display(), key.display());
            }
            terminal_output::print_result(&format!(
                "{text}\nnext, copy {CA_CERT_FILE} and a member's own two files to its machine, and start it with:\n  \
                 blockraft node ... --raft-tls-ca {CA_CERT_FILE} --raft-tls-cert node-{id}.pem --raft-tls-key node-{id}.key",
                id = node_id[0],
            ));
        }
    }
    Ok(())
}

/// Fails if a member has a certificate, but its authority is gone. A new one would not accept it.
fn ensure_authority_of_existing_certificates(dir: &Path, ids: &[NodeId]) -> anyhow::Result<()> {
    for id in ids {
        let MemberTlsFiles { ca, cert, .. } = member_tls_files(dir, *id);
        ensure!(
            ca.exists() || !cert.exists(),
            "{} exists, but its authority {} does not: restore that, or remove all members' \
             certificates",
            cert.display(),
            ca.display()
        );
    }
    Ok(())
}

/// Returns the TLS files of the given members, after creating any missing certificate and, if
/// needed, the certificate authority.
pub fn create_missing_certificates(
    dir: &Path,
    ids: &[NodeId],
    days: u32,
) -> anyhow::Result<Vec<MemberTlsFiles>> {
    if !dir.join(CA_CERT_FILE).exists() {
        create_certificate_authority(dir, DEFAULT_CLUSTER_NAME, AUTO_CERT_VALIDITY_DAYS)?;
    }
    let is_new = |id: &NodeId| {
        let files = member_tls_files(dir, *id);
        !files.cert.exists() || !files.key.exists()
    };
    let missing: Vec<NodeId> = ids.iter().copied().filter(is_new).collect();
    issue_member_certificates(dir, &missing, days)?;
    Ok(ids.iter().map(|id| member_tls_files(dir, *id)).collect())
}

pub(super) fn create_certificate_authority(
    dir: &Path,
    cluster_name: &str,
    days: u32,
) -> anyhow::Result<()> {
    let [cert_path, key_path, staged] =
        [CA_CERT_FILE, CA_KEY_FILE, STAGED_CA_CERT_FILE].map(|it| dir.join(it));
    let staged_key = key_of_staged_authority(dir);
    let exists = |path: &Path| {
        format!(
            "{} already exists, and members would reject certificates from a new authority: use \
             the existing one, or choose another --dir",
            path.display()
        )
    };
    ensure!(!cert_path.exists(), exists(&cert_path));
    ensure!(!key_path.exists() || staged_key.is_some(), exists(&key_path));
    create_dirs_durably(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let key = staged_key.map_or_else(KeyPair::generate, Ok)?;
    let mut params =
        certificate_params(cluster_name, &format!("{cluster_name} authority"), days, vec![])?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let cert = params.self_signed(&key)?;
    stage_pem_file(&staged, &cert.pem(), 0o644)?.publish()?;
    stage_pem_file(&key_path, &key.serialize_pem(), 0o600)?.publish()?;
    Ok(blockraft_storage::rename_durably(&staged, &cert_path)?)
}

/// Returns the CA's private key if its certificate is still in [`STAGED_CA_CERT_FILE`], as after an
/// interrupted `cluster ca`.
fn key_of_staged_authority(dir: &Path) -> Option<KeyPair> {
    let staged = fs::read(dir.join(STAGED_CA_CERT_FILE)).ok()?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&staged).ok()?;
    let key = KeyPair::from_pem(&fs::read_to_string(dir.join(CA_KEY_FILE)).ok()?).ok()?;
    let cert = pem.parse_x509().ok()?;
    (*cert.public_key().subject_public_key.data == *key.public_key_raw()).then_some(key)
}

fn issue_member_certificates(
    dir: &Path,
    ids: &[NodeId],
    days: u32,
) -> anyhow::Result<Vec<MemberTlsFiles>> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    CertificateAuthority::load(dir)?.issue(ids, days)
}

impl CertificateAuthority {
    /// Reads the authority in a directory. Its certificate must be valid now.
    pub(super) fn load(dir: &Path) -> anyhow::Result<Self> {
        let read = |name: &str| {
            let path = dir.join(name);
            let text = text_file::read_text_file(&path);
            text.with_context(|| {
                format!("cannot read {}: create it with `blockraft cluster ca`", path.display())
            })
        };
        let ca = read(CA_CERT_FILE)?;
        let ca_key = KeyPair::from_pem(&read(CA_KEY_FILE)?);
        let ca_key = ca_key.with_context(|| {
        format!("{CA_KEY_FILE} is not a PKCS#8 key: convert it with `openssl pkcs8 -topk8 -nocrypt -in {CA_KEY_FILE}`")
    })?;
        let public_key = ca_key.public_key_raw().to_vec();
        let issuer = Issuer::from_ca_cert_pem(&ca, ca_key).context(CA_CERT_FILE)?;
        let (cluster_name, expires_at) = describe_valid_authority(&ca).context(CA_CERT_FILE)?;

        Ok(Self { dir: dir.to_owned(), pem: ca, cluster_name, expires_at, public_key, issuer })
    }

    /// Returns the content of `ca.pem`.
    pub(super) fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the hashes of all certificates in `ca.pem`.
    pub(super) fn fingerprints(&self) -> BTreeSet<B256> {
        let certificates = Pem::iter_from_buffer(self.pem.as_bytes()).map_while(Result::ok);
        certificates.map(|pem| keccak256(pem.contents)).collect()
    }

    /// Returns whether the key is that of the first certificate, in whose name it signs.
    pub(super) fn has_matching_key(&self) -> bool {
        let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(self.pem.as_bytes()) else {
            return false;
        };
        pem.parse_x509()
            .is_ok_and(|cert| *cert.public_key().subject_public_key.data == *self.public_key)
    }

    /// Fails unless a certificate is this member's, belongs to the key, and was signed by an
    /// authority in `ca.pem`. It may have expired.
    pub(super) fn check_member(&self, id: NodeId, cert: &str, key: &str) -> anyhow::Result<()> {
        let key = KeyPair::from_pem(key).context("the key is damaged")?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(cert.as_bytes())
            .ok()
            .context("the certificate is damaged")?;
        let cert = pem.parse_x509().ok().context("the certificate is damaged")?;

        let name = cert.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let expected_name = format!("node-{id}");
        ensure!(name == Some(expected_name.as_str()), "the certificate is another member's");

        let mut authorities = Pem::iter_from_buffer(self.pem.as_bytes()).map_while(Result::ok);
        let is_trusted = authorities.any(|authority| {
            let parsed = authority.parse_x509();
            parsed.is_ok_and(|ca| cert.verify_signature(Some(ca.public_key())).is_ok())
        });
        ensure!(is_trusted, "no authority in {CA_CERT_FILE} has signed the certificate");
        ensure!(
            *cert.public_key().subject_public_key.data == *key.public_key_raw(),
            "the key does not belong to the certificate"
        );
        Ok(())
    }

    /// Writes a new key and certificate for each member into the authority's directory. They
    /// end after `days`, or with the authority if that is earlier.
    pub(super) fn issue(&self, ids: &[NodeId], days: u32) -> anyhow::Result<Vec<MemberTlsFiles>> {
        let authority_end = self.expires_at.to_datetime();
        let remaining = authority_end - ASN1Time::now().to_datetime();
        if remaining < (ONE_DAY * days).min(AUTHORITY_WARNING_PERIOD) {
            terminal_output::print_warning(&format!(
                "the certificates end with their authority, on {}: replace it before then, as \
                 docs/operate/certificates.md describes",
                self.expires_at
            ));
        }

        let mut issued = Vec::new();
        for id in ids {
            let files = member_tls_files(&self.dir, *id);
            let CertifiedKey { cert, key } = self.sign(*id, days)?;

            // Both are written before either is replaced, so that a full disk leaves the old pair.
            let key_file = stage_pem_file(&files.key, &key, 0o600)?;
            let cert_file = stage_pem_file(&files.cert, &cert, 0o644)?;
            key_file.publish()?;
            cert_file.publish()?;
            issued.push(files);
        }
        Ok(issued)
    }

    /// Returns a new key and certificate for a member, and writes nothing.
    pub(super) fn sign(&self, id: NodeId, days: u32) -> anyhow::Result<CertifiedKey> {
        let name = format!("node-{id}");
        let mut params = certificate_params(&self.cluster_name, &name, days, vec![name.clone()])?;
        params.not_after = params.not_after.min(self.expires_at.to_datetime());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.issuer)?.pem();
        let key = key.serialize_pem();
        self.check_member(id, &cert, &key).with_context(|| {
            format!(
                "{} is not the key of {CA_CERT_FILE} (restore the authority from a backup)",
                self.dir.join(CA_KEY_FILE).display()
            )
        })?;
        Ok(CertifiedKey { cert, key })
    }
}

/// Returns whether a certificate is in its renewal period, which is at most a third of its life.
pub(super) fn is_near_expiry(cert: &str) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(cert.as_bytes()) else { return false };
    pem.parse_x509().is_ok_and(|cert| {
        let [start, end] =
            [cert.validity().not_before, cert.validity().not_after].map(|it| it.timestamp());
        let period = ((end - start) / 3).min(RENEWAL_PERIOD.as_secs().cast_signed());
        end - ASN1Time::now().timestamp() < period
    })
}

pub(super) fn member_tls_files(dir: &Path, id: NodeId) -> MemberTlsFiles {
    MemberTlsFiles {
        ca: dir.join(CA_CERT_FILE),
        cert: dir.join(format!("node-{id}.pem")),
        key: dir.join(format!("node-{id}.key")),
    }
}

/// Returns the parameters of a certificate whose subject names the cluster and the holder.
#[expect(clippy::disallowed_methods, reason = "a certificate holds from now on")]
fn certificate_params(
    cluster_name: &str,
    name: &str,
    days: u32,
    hosts: Vec<String>,
) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster_name);
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now();
    params.not_before = (now - CLOCK_SKEW_TOLERANCE).into();
    params.not_after = (now + ONE_DAY * days).into();
    Ok(params)
}

/// Returns the cluster's name in the CA certificate, and its expiry, which must not have passed.
fn describe_valid_authority(ca: &str) -> anyhow::Result<(String, ASN1Time)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(ca.as_bytes())?;
    let cert = pem.parse_x509()?;
    let expiry = cert.validity().not_after;
    ensure!(
        cert.validity().time_to_expiration().is_some(),
        "the certificate authority is not valid now (expiry date: {expiry}), so members would reject its \
         certificates: see docs/operate/certificates.md to replace it"
    );
    let name = cert.subject().iter_organization().next().and_then(|name| name.as_str().ok());
    Ok((name.unwrap_or("blockraft").to_owned(), expiry))
}

/// Prepares the atomic replacement of a file: a running member reloads renewed certificates.
fn stage_pem_file(path: &Path, text: &str, mode: u32) -> anyhow::Result<AtomicFileWriter> {
    let file = AtomicFileWriter::create_with_mode(path, mode).and_then(|file| {
        file.set_permissions(Permissions::from_mode(mode))?;
        file.with_content(text.as_bytes())
    });
    file.with_context(|| format!("cannot write {}", path.display()))
}
