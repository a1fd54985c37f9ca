//! Checks a certificate for HTTPS as the cluster's clients do.
//!
//! The authorities that clients trust are not known here, so a chain may end at any issuer.

use anyhow::{Context, bail, ensure};
use std::net::IpAddr;
use x509_parser::{
    error::X509Error,
    pem::Pem,
    prelude::{FromDer, GeneralName, ParsedExtension, X509Certificate},
    time::ASN1Time,
};

/// The prefix of the policies of the CA/Browser Forum, under which no root signs a server's
/// certificate itself.
const PUBLIC_POLICY_PREFIX: &str = "2.23.140.1.";
/// MD5 with RSA, and SHA-1 with RSA and with ECDSA.
const WEAK_SIGNATURE_OIDS: [&str; 3] =
    ["1.2.840.113549.1.1.4", "1.2.840.113549.1.1.5", "1.2.840.10045.4.1"];

/// A server's certificate, followed by those of its issuers, in DER.
pub(crate) struct CertificateChain(pub(crate) Vec<Vec<u8>>);

impl CertificateChain {
    /// Reads the certificates of a PEM file, which may also have a key.
    pub(crate) fn from_pem(text: &str) -> Self {
        let blocks = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
        Self(blocks.filter(|pem| pem.label == "CERTIFICATE").map(|pem| pem.contents).collect())
    }

    /// Fails if a client that dials one of these names would refuse the chain now.
    pub(crate) fn check(&self, names: &[&str]) -> anyhow::Result<()> {
        self.check_at(names, ASN1Time::now())
    }

    /// Returns the names and the end of the first certificate, for a plan.
    pub(crate) fn summary(&self) -> Option<String> {
        let leaf = self.parse().ok()?.into_iter().next()?;
        let names = certified_names(&leaf);
        let names = if names.is_empty() { leaf.subject().to_string() } else { names.join(" ") };
        Some(format!("for {names} until {}", leaf.validity().not_after))
    }

    /// Returns the issuer of a chain that has only the server's certificate. Clients accept such a
    /// chain only if that issuer is a root.
    pub(crate) fn omitted_issuer(&self) -> Option<String> {
        let [leaf] = &self.parse().ok()?[..] else { return None };
        (!is_issued_by(leaf, leaf)).then(|| leaf.issuer().to_string())
    }

    fn check_at(&self, names: &[&str], now: ASN1Time) -> anyhow::Result<()> {
        let certificates = self.parse()?;
        let (leaf, issuers) =
            certificates.split_first().context("it has no certificate in PEM format")?;
        ensure_valid_at(leaf, now, "it")?;

        let certified = certified_names(leaf);
        for name in names {
            ensure!(
                !certified.is_empty(),
                "it has no subjectAltName, in which clients look for {name}"
            );
            ensure!(
                certified.iter().any(|pattern| covers(pattern, name)),
                "it is for {}, and not for {name}, which `names` in cluster.toml lists",
                certified.join(", ")
            );
        }

        let usage = leaf.extended_key_usage().ok().flatten();
        ensure!(
            usage.is_none_or(|usage| usage.value.server_auth || usage.value.any),
            "it is not for servers: its extendedKeyUsage lacks serverAuth"
        );
        check_issuers(leaf, issuers, now)
    }

    fn parse(&self) -> anyhow::Result<Vec<X509Certificate<'_>>> {
        let mut certificates = Vec::new();
        for (number, der) in (1_u32..).zip(&self.0) {
            let parsed = X509Certificate::from_der(der).ok();
            certificates
                .push(parsed.with_context(|| format!("certificate {number} is damaged"))?.1);
        }
        Ok(certificates)
    }
}

/// Follows the issuers of `leaf`, which may be in any order, to the last one that is given.
fn check_issuers(
    leaf: &X509Certificate<'_>,
    issuers: &[X509Certificate<'_>],
    now: ASN1Time,
) -> anyhow::Result<()> {
    let mut subject = leaf;
    // The bound also ends a cycle of authorities that have signed each other.
    for depth in 0..=issuers.len() {
        if is_issued_by(subject, subject) {
            break;
        }
        let algorithm = subject.signature_algorithm.algorithm.to_id_string();
        ensure!(
            !WEAK_SIGNATURE_OIDS.contains(&algorithm.as_str()),
            "the certificate of `{}` is signed with SHA-1 or MD5",
            subject.subject()
        );

        let name = subject.issuer();
        let signers = issuers.iter().filter(|issuer| is_issued_by(subject, issuer));
        let Some(issuer) = signers.max_by_key(|issuer| issuer.validity().is_valid_at(now)) else {
            let has_namesake = issuers.iter().any(|issuer| issuer.subject() == name);
            let needs_issuer = depth == 0 && (!issuers.is_empty() || has_public_policy(leaf));
            ensure!(
                !has_namesake && !needs_issuer,
                "its chain lacks the certificate with which `{name}` has signed: give the full \
                 chain, as in fullchain.pem"
            );
            break;
        };
        ensure_valid_at(issuer, now, &format!("the certificate of its issuer `{name}`"))?;
        ensure!(
            issuer.is_ca() || is_issued_by(issuer, issuer),
            "its issuer `{name}` is no certificate authority"
        );
        subject = issuer;
    }
    Ok(())
}

fn ensure_valid_at(
    certificate: &X509Certificate<'_>,
    now: ASN1Time,
    subject: &str,
) -> anyhow::Result<()> {
    let validity = certificate.validity();
    if now > validity.not_after {
        bail!("{subject} has expired on {}", validity.not_after);
    }
    ensure!(now >= validity.not_before, "{subject} is not valid before {}", validity.not_before);
    Ok(())
}

/// Returns whether `issuer` has signed a certificate. For an algorithm that this program lacks, the
/// names decide.
fn is_issued_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    certificate.issuer() == issuer.subject()
        && matches!(
            certificate.verify_signature(Some(issuer.public_key())),
            Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm)
        )
}

fn has_public_policy(certificate: &X509Certificate<'_>) -> bool {
    certificate.iter_extensions().any(|extension| match extension.parsed_extension() {
        ParsedExtension::CertificatePolicies(policies) => policies
            .iter()
            .any(|policy| policy.policy_id.to_id_string().starts_with(PUBLIC_POLICY_PREFIX)),
        _ => false,
    })
}

/// Returns the host names and the addresses of a certificate's `subjectAltName`.
fn certified_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = extension.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    });
    names.collect()
}

/// Returns whether a certified name is valid for `name`. A wildcard stands for exactly one label.
fn covers(pattern: &str, name: &str) -> bool {
    match (pattern.strip_prefix("*."), name.split_once('.')) {
        (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent),
        _ => pattern.eq_ignore_ascii_case(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
        IsCa, Issuer, KeyPair, date_time_ymd,
    };

    const NAME: &str = "rpc.example.org";
    /// 1 January 2030.
    const NOW: i64 = 1_893_456_000;

    struct Signed {
        pem: String,
        issuer: Issuer<'static, KeyPair>,
    }

    fn sign(name: &str, parent: Option<&Signed>, edit: fn(&mut CertificateParams)) -> Signed {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        edit(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Signed { pem: certificate.unwrap().pem(), issuer: Issuer::new(params, key) }
    }

    fn authority(params: &mut CertificateParams) {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }

    fn expired(params: &mut CertificateParams) {
        authority(params);
        params.not_after = date_time_ymd(2029, 12, 31);
    }

    fn verdict(chain: &[&Signed], names: &[&str]) -> String {
        let pem: String = chain.iter().map(|signed| signed.pem.as_str()).collect();
        let now = ASN1Time::from_timestamp(NOW).unwrap();
        let result = CertificateChain::from_pem(&pem).check_at(names, now);
        result.map_or_else(|error| error.to_string(), |()| "accepted".to_owned())
    }

    #[test]
    fn certificate_must_be_valid_now_and_for_a_server() {
        type Edit = fn(&mut CertificateParams);
        let rows: [(Edit, &str); 6] = [
            (|_| {}, "accepted"),
            (authority, "accepted"),
            (expired, "it has expired on Dec 31"),
            (|params| params.not_before = date_time_ymd(2030, 1, 2), "it is not valid before Jan"),
            (|params| params.subject_alt_names.clear(), "it has no subjectAltName"),
            (
                |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
                "it is not for servers",
            ),
        ];
        for (edit, expected) in rows {
            let verdict = verdict(&[&sign(NAME, None, edit)], &[NAME]);
            assert!(verdict.starts_with(expected), "{expected}: {verdict}");
        }
        assert_eq!(verdict(&[], &[]), "it has no certificate in PEM format");
    }

    #[test]
    fn certificate_must_cover_every_name() {
        for (certified, names, is_accepted) in [
            (NAME, &[][..], true),
            (NAME, &["RPC.example.org"], true),
            (NAME, &[NAME, "ws.example.org"], false),
            ("*.example.org", &[NAME, "ws.example.org"], true),
            ("*.example.org", &["example.org"], false),
            ("*.example.org", &["a.rpc.example.org"], false),
            ("192.0.2.1", &["192.0.2.1"], true),
            ("192.0.2.1", &["192.0.2.2"], false),
        ] {
            let verdict = verdict(&[&sign(certified, None, |_| {})], names);
            assert_eq!(verdict == "accepted", is_accepted, "{certified} {names:?}: {verdict}");
        }
    }

    #[test]
    fn chain_must_have_the_valid_issuers_of_its_certificate() {
        let root = sign("root", None, authority);
        let issuer = sign("issuer", Some(&root), authority);
        let namesake = sign("issuer", Some(&root), authority);
        let expired_issuer = sign("expired", Some(&root), expired);
        let server = sign("server", Some(&root), |_| {});
        let leaf_of = |parent| sign(NAME, Some(parent), |_| {});
        let public_leaf = sign(NAME, Some(&issuer), |params| {
            // The policy 2.23.140.1.2.1, of a certificate with a validated domain.
            let policies = vec![0x30, 0x0a, 0x30, 0x08, 0x06, 0x06, 0x67, 0x81, 0x0c, 1, 2, 1];
            params
                .custom_extensions
                .push(CustomExtension::from_oid_content(&[2, 5, 29, 32], policies));
        });

        for (chain, expected) in [
            (&[&leaf_of(&root)][..], "accepted"),
            (&[&public_leaf, &issuer], "accepted"),
            (&[&leaf_of(&issuer), &root, &issuer], "accepted"),
            (&[&public_leaf], "its chain lacks"),
            (&[&leaf_of(&issuer), &root], "its chain lacks"),
            (&[&leaf_of(&issuer), &namesake, &root], "its chain lacks"),
            (&[&leaf_of(&expired_issuer), &expired_issuer], "`CN=expired` has expired"),
            (&[&leaf_of(&server), &server], "is no certificate authority"),
            (&[&issuer, &leaf_of(&issuer)], "it is for issuer, and not for"),
        ] {
            let verdict = verdict(chain, &[NAME]);
            assert!(verdict.contains(expected), "{expected}: {verdict}");
        }
    }
}
