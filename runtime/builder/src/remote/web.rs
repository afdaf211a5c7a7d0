//! Downloads a file and verifies its checksum.

use std::io;
use std::path::Path;

use ring::digest::{Context, SHA256, SHA512};
use skep_image::registry::{WebAccess, WebFile};
use tokio::io::{AsyncWriteExt, BufWriter};

use super::RemoteError;
use super::address::take_login;

/// Downloads `url` into the file `to`. The authorization of `access` replaces the login in the URL.
/// Returns the Unix time of the last change, if the server reports it.
///
/// # Errors
/// If the download fails, or if the content has another digest than `checksum`.
pub(crate) async fn download(
    url: &str,
    access: WebAccess,
    checksum: Option<&str>,
    to: &Path,
) -> Result<Option<i64>, RemoteError> {
    let (url, login) = take_login(url);
    let result = save(&url, WebAccess { authorization: access.authorization.or(login), ..access }, checksum, to).await;
    result.map_err(|source| RemoteError::Download { url, source })
}

async fn save(url: &str, access: WebAccess, checksum: Option<&str>, to: &Path) -> io::Result<Option<i64>> {
    let mut response = WebFile::open(url, access).await?;
    let file = tokio::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(to).await?;
    let is_sha512 = checksum.is_some_and(|it| it.starts_with("sha512:"));
    let (prefix, algorithm) = if is_sha512 { ("sha512:", &SHA512) } else { ("sha256:", &SHA256) };
    let (mut file, mut hasher) = (BufWriter::with_capacity(256 << 10, file), Context::new(algorithm));
    while let Some(bytes) = response.read().await? {
        hasher.update(&bytes);
        file.write_all(&bytes).await?;
    }
    file.flush().await?;
    let found = format!("{prefix}{}", hex::encode(hasher.finish()));
    if let Some(expected) = checksum.filter(|it| *it != found) {
        return Err(io::Error::other(format!("the file has the checksum {found}, but --checksum is {expected}")));
    }
    Ok(response.modified_seconds())
}
