//! Encrypts manifests and objects in the [age](https://age-encryption.org/v1) format, each as one file.

use std::io::{self, Read, Write};

use age::{DecryptError, Decryptor, Encryptor, IdentityFile, NoCallbacks};
use bytes::Bytes;

use crate::error::Error;

/// The least that age adds to a file: its header, a nonce and one tag.
pub(crate) const OVERHEAD_BYTES_MIN: u64 = 200;

/// The secret key of an encrypted backup location.
pub struct BackupKey {
    file: IdentityFile<NoCallbacks>,
    identity: Box<dyn age::Identity + Send + Sync>,
}

impl BackupKey {
    /// Reads the text that `age-keygen` writes.
    ///
    /// # Errors
    /// `Refused` unless it has exactly one secret key. With several, a backup could reuse objects that one of them cannot decrypt.
    pub fn parse(text: &str) -> Result<BackupKey, Error> {
        let invalid = || {
            Error::Refused(
                "the key file must have one unencrypted line that begins with AGE-SECRET-KEY-; create it with \
                 `age-keygen -o FILE`"
                    .to_owned(),
            )
        };
        let read = || IdentityFile::from_buffer(text.as_bytes()).map_err(|_| invalid());
        let identities = read()?.into_identities().map_err(|_| invalid())?;
        let [identity] = identities.try_into().map_err(|_| invalid())?;
        Ok(BackupKey { file: read()?, identity })
    }

    pub(crate) fn encrypt(&self, plain: &[u8]) -> Bytes {
        let recipients = self.file.to_recipients().expect("a native key has a recipient");
        let encryptor = Encryptor::with_recipients(recipients.iter().map(|recipient| &**recipient as _));
        let encryptor = encryptor.expect("there is one recipient");
        let write = || -> io::Result<Vec<u8>> {
            let mut writer = encryptor.wrap_output(Vec::with_capacity(plain.len() + plain.len() / 1_024 + 4_096))?;
            writer.write_all(plain)?;
            writer.finish()
        };
        write().expect("a vector accepts every write").into()
    }

    /// Fails if the file is not in the age format, was encrypted with another key, or has been changed.
    pub(crate) fn decrypt(&self, encrypted: &[u8]) -> Result<Bytes, DecryptError> {
        let mut reader = Decryptor::new_buffered(encrypted)?.decrypt(std::iter::once(&*self.identity as _))?;
        let mut plain = Vec::with_capacity(encrypted.len());
        reader.read_to_end(&mut plain)?;
        Ok(plain.into())
    }
}
