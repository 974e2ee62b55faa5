//! The certificates that this adapter presents to clients, to other adapters and to the journal.

use std::sync::Arc;
use std::time::Duration;

use journal_client::tls::{CertificateStatus, PresentsCertificate};
use parking_lot::Mutex;

/// Interval at which changed certificate files are reloaded. Journal nodes use the same interval.
const RELOAD_EVERY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct OwnCertificates(Mutex<Vec<Certificate>>);

#[derive(Clone)]
struct Certificate {
    /// The flag that names its file.
    flag: &'static str,
    shown: Arc<dyn PresentsCertificate>,
    status: Option<CertificateStatus>,
}

impl OwnCertificates {
    pub fn add(&self, flag: &'static str, shown: Arc<dyn PresentsCertificate>) {
        let status = shown.certificate();
        self.0.lock().push(Certificate {
            flag,
            shown,
            status,
        });
    }

    /// The status of each certificate, with the flag that names its file.
    pub fn all(&self) -> Vec<(&'static str, CertificateStatus)> {
        self.0
            .lock()
            .iter()
            .filter_map(|certificate| Some((certificate.flag, certificate.status?)))
            .collect()
    }

    /// Reloads changed certificate files periodically. Otherwise only a new connection would
    /// trigger a reload, so errors in the files would be logged late and the metrics would be
    /// stale. Never returns.
    pub async fn keep_reading(&self) {
        loop {
            tokio::time::sleep(RELOAD_EVERY).await;
            let certificates = self.0.lock().clone();
            for (i, Certificate { shown, .. }) in certificates.into_iter().enumerate() {
                // An error means that the closure panicked, and the panic has already been
                // reported.
                if let Ok(status) = tokio::task::spawn_blocking(move || shown.certificate()).await {
                    self.0.lock()[i].status = status;
                }
            }
        }
    }
}
