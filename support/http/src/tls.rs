//! A certificate that can be replaced while connections come and go.

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use support_os::paths::{SETTINGS_BYTES_MAX, read_bytes};
use thiserror::Error;

/// Why a certificate cannot be used.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("cannot read {0}: {1}")]
    Unreadable(PathBuf, std::io::Error),
    #[error("{0} holds no {1} in PEM format")]
    NotPem(PathBuf, &'static str),
    /// rustls refuses them, for example because the key belongs to another certificate.
    #[error("the certificate and its key cannot be used: {0}")]
    Unusable(String),
    /// An expired certificate is refused only if it would replace one that expires later.
    #[error("the certificate in {0} has expired")]
    Expired(PathBuf),
}

/// A certificate and its key, as their files held them when they were last read.
#[derive(Clone)]
pub struct Tls {
    paths: Arc<PemPaths>,
    loaded: Arc<Mutex<LoadedCertificate>>,
}

struct PemPaths {
    cert: PathBuf,
    key: PathBuf,
}

#[derive(PartialEq, Eq)]
struct PemFiles {
    cert: Vec<u8>,
    key: Vec<u8>,
}

struct LoadedCertificate {
    files: PemFiles,
    config: Arc<ServerConfig>,
    expires_s: Option<u64>,
}

impl Tls {
    /// Reads the chain, with the server's own certificate first, and its key.
    pub fn load(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let paths = PemPaths { cert: cert.to_owned(), key: key.to_owned() };
        let loaded = parse(&paths, read(&paths)?)?;
        Ok(Self { paths: Arc::new(paths), loaded: Arc::new(Mutex::new(loaded)) })
    }

    /// Uses the files for new connections if they have changed, and says whether they had. After an error the old ones stay.
    pub fn reload(&self, now_s: u64) -> Result<bool, TlsError> {
        let files = read(&self.paths)?;
        if files == self.loaded().files {
            return Ok(false);
        }

        let loaded = parse(&self.paths, files)?;
        if loaded.expires_s.is_some_and(|end| end < now_s) && loaded.expires_s < self.expires_s() {
            return Err(TlsError::Expired(self.paths.cert.clone()));
        }

        *self.loaded() = loaded;
        Ok(true)
    }

    /// When the certificate expires, in seconds since 1970.
    pub fn expires_s(&self) -> Option<u64> {
        self.loaded().expires_s
    }

    pub(crate) fn acceptor(&self) -> tokio_rustls::TlsAcceptor {
        self.loaded().config.clone().into()
    }

    fn loaded(&self) -> MutexGuard<'_, LoadedCertificate> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read(paths: &PemPaths) -> Result<PemFiles, TlsError> {
    Ok(PemFiles { cert: read_file(&paths.cert)?, key: read_file(&paths.key)? })
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    read_bytes(path, SETTINGS_BYTES_MAX).map_err(|error| TlsError::Unreadable(path.to_owned(), error))
}

#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, but a second library of ciphers is not worth it"
)]
fn parse(paths: &PemPaths, files: PemFiles) -> Result<LoadedCertificate, TlsError> {
    let no_certificate = || TlsError::NotPem(paths.cert.clone(), "certificate");
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&files.cert)
        .collect::<Result<_, _>>()
        .map_err(|_| no_certificate())?;
    let leaf = chain.first().ok_or_else(no_certificate)?;
    let expires_s = not_after_s(leaf);

    let key = PrivateKeyDer::from_pem_slice(&files.key)
        .map_err(|_| TlsError::NotPem(paths.key.clone(), "private key"))?;

    let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| TlsError::Unusable(error.to_string()))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];

    Ok(LoadedCertificate { files, config: Arc::new(config), expires_s })
}

/// The end of a certificate's validity, in seconds since 1970. rustls does not parse certificates.
fn not_after_s(der: &[u8]) -> Option<u64> {
    const DAY_S: i64 = 24 * 60 * 60;

    let certificate = openssl::x509::X509::from_der(der).ok()?;
    let epoch = openssl::asn1::Asn1Time::from_unix(0).ok()?;
    let span = epoch.diff(certificate.not_after()).ok()?;

    u64::try_from(i64::from(span.days) * DAY_S + i64::from(span.secs)).ok()
}
