//! Verifies members' certificates and describes failures for operators.

use std::{io, sync::Arc};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::time::ASN1Time;

/// Verifies that a certificate is signed by the cluster's CA, regardless of which member it names.
#[derive(Debug)]
pub(super) struct ClusterCaVerifier {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ClusterCaVerifier {
    pub(super) fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let cert = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &cert,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )
    }
}

impl ServerCertVerifier for ClusterCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The host name in the certificate of the member with this number.
pub(super) fn member_certificate_name(number: u64) -> String {
    format!("node-{number}")
}

/// Whether a certificate names the member with this number.
pub(super) fn is_issued_for_member(cert: &CertificateDer<'_>, number: u64) -> bool {
    let cert = ParsedCertificate::try_from(cert);
    let name = ServerName::try_from(member_certificate_name(number));
    matches!((cert, name), (Ok(cert), Ok(name)) if verify_server_name(&cert, &name).is_ok())
}

/// Describes a certificate error, as text that follows the words "the certificate".
pub(super) fn describe_certificate_error(error: &CertificateError) -> String {
    let date = |time: &UnixTime| {
        let date = ASN1Time::from_timestamp(time.as_secs().cast_signed());
        date.map_or_else(|_| time.as_secs().to_string(), |date| date.to_string())
    };
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "was not issued by this cluster's certificate authority".to_owned()
        }
        CertificateError::Expired => "has expired".to_owned(),
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("has expired on {}", date(not_after))
        }
        CertificateError::NotValidYet => "is not valid yet".to_owned(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}, or this machine's clock is behind", date(not_before))
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "lacks an extended key usage: it needs both serverAuth and clientAuth".to_owned()
        }
        error => format!("is not valid: {error}"),
    }
}

/// Describes why TLS failed. Returns `None` for an error of the underlying connection.
pub(super) fn describe_tls_error(error: &io::Error) -> Option<String> {
    let refusal = |cause| format!("the peer refuses this node's certificate: {cause}");
    Some(match error.get_ref()?.downcast_ref::<Error>()? {
        Error::InvalidCertificate(error) => {
            format!("the peer's certificate {}", describe_certificate_error(error))
        }
        Error::NoCertificatesPresented => "the peer has no certificate".to_owned(),
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            refusal("by the peer's clock it has expired or is not valid yet")
        }
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            refusal("it was not issued by the authority in the peer's --raft-tls-ca")
        }
        Error::AlertReceived(AlertDescription::UnsupportedCertificate) => {
            refusal("it needs both extended key usages, serverAuth and clientAuth")
        }
        Error::AlertReceived(
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown,
        ) => refusal("see the peer's log for the reason"),
        error => error.to_string(),
    })
}
