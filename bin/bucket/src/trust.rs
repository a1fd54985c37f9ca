//! Decides which certificates of a bucket's server are accepted.

use anyhow::{Context, ensure};
use blockraft_dialler::tls;
use std::{path::Path, sync::Arc};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};

/// Returns a configuration that trusts the usual authorities, and the certificates in `bundle`.
pub(crate) fn client_config(bundle: Option<&Path>) -> anyhow::Result<ClientConfig> {
    let mut trusted = tls::system_certificates();
    if let Some(path) = bundle {
        let failure = || format!("cannot read {}, which AWS_CA_BUNDLE names", path.display());
        trusted.extend(read_bundle(path).with_context(failure)?);
    }

    let verifier = Arc::new(BucketCertificateVerifier::new(trusted)?);
    Ok(tls::client_builder()
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

fn read_bundle(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let bytes = std::fs::read(path)?;
    let text = blockraft_input::decode_text(&bytes)?;
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>()?;
    ensure!(!certificates.is_empty(), "it has no certificate in the PEM format");
    Ok(certificates)
}

/// The usual verification, which also accepts a certificate that is itself trusted. By default,
/// openssl marks a self-signed certificate as an authority, which rustls refuses for a server.
#[derive(Debug)]
struct BucketCertificateVerifier {
    by_authority: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl BucketCertificateVerifier {
    fn new(trusted: Vec<CertificateDer<'static>>) -> anyhow::Result<Self> {
        let roots = Arc::new(tls::root_store(trusted.clone()));
        let provider = Arc::new(tls::crypto_provider());
        let by_authority = WebPkiServerVerifier::builder_with_provider(roots, provider).build()?;
        Ok(Self { by_authority, trusted })
    }
}

impl ServerCertVerifier for BucketCertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.trusted.contains(certificate) {
            return self.by_authority.verify_server_cert(
                certificate,
                intermediates,
                name,
                ocsp,
                now,
            );
        }

        let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        let now = now.as_secs().cast_signed();
        if now < parsed.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > parsed.validity().not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_authority.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
    use std::time::Duration;

    const YEAR_SECONDS: u64 = 31_557_600;

    fn self_signed_authority() -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["s3.example.org".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2030, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().into()
    }

    #[test]
    fn trusted_self_signed_certificate_needs_its_name_and_its_dates() {
        let trusted = self_signed_authority();
        let other = self_signed_authority();
        let verifier = BucketCertificateVerifier::new(vec![trusted.clone()]).unwrap();
        for (case, certificate, name, year, is_accepted) in [
            ("trusted", &trusted, "s3.example.org", 2025, true),
            ("another key", &other, "s3.example.org", 2025, false),
            ("another name", &trusted, "example.org", 2025, false),
            ("not yet valid", &trusted, "s3.example.org", 2019, false),
            ("expired", &trusted, "s3.example.org", 2031, false),
        ] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * YEAR_SECONDS));
            let name = ServerName::try_from(name).unwrap();
            let verified = verifier.verify_server_cert(certificate, &[], &name, &[], now);
            assert_eq!(verified.is_ok(), is_accepted, "{case}");
        }
    }
}
