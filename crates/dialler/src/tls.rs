//! The cryptography of every TLS connection, and the authorities that clients trust by default.

use std::sync::{Arc, LazyLock};
use tokio_rustls::rustls::{
    ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier,
    crypto::{CryptoProvider, ring},
    pki_types::CertificateDer,
};

/// Returns the algorithms for TLS. They include no post-quantum key exchange.
#[expect(deprecated, reason = "jsonrpsee's clients always use ring, and one provider is enough")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Begins a client's configuration for TLS 1.2 and 1.3.
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider has cipher suites for the default versions")
}

/// Returns a configuration that trusts the built-in certificate authorities, for containers without
/// certificate files, and those of the system or `SSL_CERT_FILE`, which may include private ones.
pub fn public_client_config() -> ClientConfig {
    static ROOTS: LazyLock<Arc<RootCertStore>> =
        LazyLock::new(|| Arc::new(root_store(system_certificates())));
    client_builder().with_root_certificates(Arc::clone(&ROOTS)).with_no_client_auth()
}

/// Reads the certificates that the system trusts, or those of `SSL_CERT_FILE`.
pub fn system_certificates() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Returns the built-in certificate authorities, and those of `certificates` that are well-formed.
pub fn root_store(certificates: Vec<CertificateDer<'static>>) -> RootCertStore {
    let mut roots = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
    roots.add_parsable_certificates(certificates);
    roots
}
