//! A certificate that can be replaced while connections come and go.

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use thiserror::Error;

/// Why a certificate cannot be used.
#[derive(Debug, Error)]
pub enum TlsError {
    /// One of the two files.
    #[error("cannot read {0}: {1}")]
    Unreadable(PathBuf, std::io::Error),
    /// Likewise.
    #[error("{0} holds no {1} in PEM format")]
    NotPem(PathBuf, &'static str),
    /// As when the key belongs to another certificate.
    #[error("the certificate and its key cannot be used: {0}")]
    Unusable(String),
    /// Only where it would replace one that ends later.
    #[error("the certificate in {0} has expired")]
    Expired(PathBuf),
}

/// A certificate and its key, as their files held them when they were last read.
#[derive(Clone)]
pub struct Tls {
    paths: Arc<[PathBuf; 2]>,
    loaded: Arc<Mutex<Loaded>>,
}

struct Loaded {
    files: [Vec<u8>; 2],
    config: Arc<ServerConfig>,
    expires_s: Option<u64>,
}

impl Tls {
    /// Reads the chain, with the server's own certificate first, and its key.
    pub fn load(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let paths = [cert.to_owned(), key.to_owned()];
        let loaded = parse(&paths, read(&paths)?)?;
        Ok(Self { paths: Arc::new(paths), loaded: Arc::new(Mutex::new(loaded)) })
    }

    /// Takes the files for new connections if they have changed, and says whether they had. After an error the old ones stay.
    pub fn reload(&self, now_s: u64) -> Result<bool, TlsError> {
        let files = read(&self.paths)?;
        if files == self.loaded().files {
            return Ok(false);
        }

        let loaded = parse(&self.paths, files)?;
        if loaded.expires_s.is_some_and(|end| end < now_s) && loaded.expires_s < self.expires_s() {
            return Err(TlsError::Expired(self.paths[0].clone()));
        }
        *self.loaded() = loaded;
        Ok(true)
    }

    /// When the certificate ends, in seconds since 1970.
    pub fn expires_s(&self) -> Option<u64> {
        self.loaded().expires_s
    }

    pub(crate) fn acceptor(&self) -> tokio_rustls::TlsAcceptor {
        self.loaded().config.clone().into()
    }

    fn loaded(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read([cert, key]: &[PathBuf; 2]) -> Result<[Vec<u8>; 2], TlsError> {
    let read =
        |path: &PathBuf| std::fs::read(path).map_err(|error| TlsError::Unreadable(path.clone(), error));
    Ok([read(cert)?, read(key)?])
}

#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, but a second library of ciphers is not worth it"
)]
fn parse([cert, key]: &[PathBuf; 2], files: [Vec<u8>; 2]) -> Result<Loaded, TlsError> {
    let chain: Vec<_> =
        CertificateDer::pem_slice_iter(&files[0]).collect::<Result<_, _>>().unwrap_or_default();
    let expires_s = not_after_s(chain.first().ok_or_else(|| TlsError::NotPem(cert.clone(), "certificate"))?);
    let key =
        PrivateKeyDer::from_pem_slice(&files[1]).map_err(|_| TlsError::NotPem(key.clone(), "private key"))?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| TlsError::Unusable(error.to_string()))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    Ok(Loaded { files, config: Arc::new(config), expires_s })
}

/// The end of a certificate's validity, in seconds since 1970. rustls does not parse certificates.
fn not_after_s(der: &[u8]) -> Option<u64> {
    const DAY_S: i64 = 24 * 60 * 60;

    let certificate = openssl::x509::X509::from_der(der).ok()?;
    let epoch = openssl::asn1::Asn1Time::from_unix(0).ok()?;
    let span = epoch.diff(certificate.not_after()).ok()?;

    u64::try_from(i64::from(span.days) * DAY_S + i64::from(span.secs)).ok()
}
