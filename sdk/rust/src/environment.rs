//! Connection settings from the environment variables that the `weft` command reads.

use crate::{Builder, Client, Error, Tls, Token};

const SERVER_DEFAULT: &str = "127.0.0.1:7400";

impl Client {
    /// Connects with the settings of [`Builder::from_env`].
    ///
    /// # Errors
    ///
    /// See [`Builder::from_env`] and [`Builder::connect`].
    pub async fn from_env() -> Result<Client, Error> {
        Builder::from_env()?.connect().await
    }
}

impl Builder {
    /// Returns a builder with the settings in the environment. Empty variables are ignored.
    ///
    /// - `WEFT_SERVER`: comma-separated node addresses, which are [shuffled](Builder::shuffle). Defaults to `127.0.0.1:7400`.
    /// - `WEFT_ZONE`: the client's [zone](Builder::zone).
    /// - `WEFT_TOKEN`, or else `WEFT_TOKEN_FILE`, which is [followed](Token::follow).
    /// - `WEFT_TLS_CA`, `WEFT_TLS_CERT` and `WEFT_TLS_KEY`: paths of PEM files.
    ///
    /// # Errors
    ///
    /// `Invalid` if the token is unusable, or only one of the certificate and its key is set.
    pub fn from_env() -> Result<Builder, Error> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
        let servers = variable("WEFT_SERVER").unwrap_or_else(|| SERVER_DEFAULT.to_owned());
        let mut builder =
            Client::builder().shuffle().servers(servers.split(',').filter(|server| !server.trim().is_empty()));
        builder = builder.zone(variable("WEFT_ZONE").unwrap_or_default());

        if let Some(token) = variable("WEFT_TOKEN") {
            builder = builder.token(Token::new(&token)?);
        } else if let Some(file) = variable("WEFT_TOKEN_FILE") {
            builder = builder.token(Token::follow(file)?);
        }

        let tls = variable("WEFT_TLS_CA").map_or_else(Tls::default, |file| Tls::default().ca_file(file));
        match (variable("WEFT_TLS_CERT"), variable("WEFT_TLS_KEY")) {
            (Some(certificate), Some(key)) => Ok(builder.tls(tls.certificate_files(certificate, key))),
            (None, None) => Ok(builder.tls(tls)),
            _ => Err(Error::invalid("set both WEFT_TLS_CERT and WEFT_TLS_KEY, or neither")),
        }
    }
}
