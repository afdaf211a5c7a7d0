//! Reads credentials in the forms that AWS's tools and its console write.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{env, fmt, fs};

use serde_json::Value;

use super::error::{RepoError, Result};

const DEFAULT_PROFILE: &str = "default";

/// The keys for a bucket, and the settings that came with them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct S3Credentials {
    /// The access key id.
    pub access_key: String,
    /// The secret access key.
    pub secret_key: String,
    /// The token of temporary credentials.
    pub session_token: Option<String>,
    /// The region for a URL that names none.
    pub region: Option<String>,
    /// The server for a URL that names none.
    pub endpoint: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Setting {
    AccessKey,
    SecretKey,
    SessionToken,
    Region,
    DefaultRegion,
    S3Endpoint,
    Endpoint,
}

type Settings = Vec<(Setting, String)>;

impl S3Credentials {
    /// Reads a credentials file with profiles, an env file, the console's CSV file, or JSON.
    ///
    /// # Errors
    /// If the file or its profile does not have exactly one pair of keys.
    pub fn parse(file: &[u8], profile: Option<&str>) -> Result<Self> {
        let text = decode_text(file);
        let settings = match serde_json::from_str(&text) {
            Ok(json) => json_settings(&json),
            Err(error) if text.lines().any(|line| line.trim_start().starts_with('{')) => {
                return Err(RepoError::invalid(format!("the credentials are no valid JSON: {error}")));
            }
            Err(_) => csv_settings(&text).map_or_else(|| profile_settings(&text, profile), Ok)?,
        };
        Self::from_settings(&settings)
    }

    /// Reads the `AWS_*` variables, or else the files in `~/.aws`.
    ///
    /// # Errors
    /// If neither has credentials.
    pub fn from_environment(profile: Option<&str>) -> Result<Self> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let mut settings: Settings = env::vars_os()
            .filter_map(|(name, value)| setting(name.to_str()?.strip_prefix("AWS_")?, value.to_str()?))
            .collect();
        if profile.is_some() || variable("AWS_ACCESS_KEY_ID").is_none() {
            let folder = PathBuf::from(variable("HOME").unwrap_or_default()).join(".aws");
            let files = [("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config")];
            let paths = files.map(|(name, file)| variable(name).map_or_else(|| folder.join(file), PathBuf::from));
            let texts: Vec<String> = paths.iter().flat_map(fs::read).map(|file| decode_text(&file)).collect();
            if texts.is_empty() {
                return Err(RepoError::invalid(
                    "the target needs credentials; name a file with them, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
                ));
            }
            settings
                .retain(|(name, _)| !matches!(name, Setting::AccessKey | Setting::SecretKey | Setting::SessionToken));
            settings.extend(profile_settings(&texts.join("\n"), profile.or(variable("AWS_PROFILE").as_deref()))?);
        }
        Self::from_settings(&settings)
    }

    fn from_settings(settings: &Settings) -> Result<Self> {
        let values = |wanted| settings.iter().filter(move |(name, _)| *name == wanted).map(|(_, value)| value.clone());
        let first = |wanted| values(wanted).next();
        let key = |wanted, name| match Vec::from_iter(values(wanted).collect::<BTreeSet<_>>()).as_slice() {
            [value] if value.contains([char::REPLACEMENT_CHARACTER, '\0']) => {
                Err(RepoError::invalid("the credentials are no text in UTF-8; save them with this encoding"))
            }
            [value] => Ok(value.clone()),
            [] => Err(RepoError::invalid(format!("the credentials lack {name}; add a line {name}=VALUE"))),
            _ => Err(RepoError::invalid(format!("the credentials have several values for {name}; keep one"))),
        };
        Ok(Self {
            access_key: key(Setting::AccessKey, "AWS_ACCESS_KEY_ID")?,
            secret_key: key(Setting::SecretKey, "AWS_SECRET_ACCESS_KEY")?,
            session_token: first(Setting::SessionToken),
            region: first(Setting::Region).or_else(|| first(Setting::DefaultRegion)),
            endpoint: first(Setting::S3Endpoint).or_else(|| first(Setting::Endpoint)),
        })
    }
}

impl fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Credentials").finish_non_exhaustive()
    }
}

/// Returns the text of a file in UTF-8 or UTF-16, with the line ends of Unix.
pub fn decode_text(file: &[u8]) -> String {
    let text = skep_common::text::decode(file).lossy;
    text.replace(['\u{feff}', '\u{200b}', '\u{1a}'], "").replace('\r', "\n")
}

fn setting(name: &str, value: &str) -> Option<(Setting, String)> {
    let letters = name.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "");
    // The shells of Unix and Windows put a command before the name.
    let prefixes = ["export", "setx", "set", "env", "aws"];
    let name = match prefixes.iter().fold(&*letters, |name, prefix| name.strip_prefix(prefix).unwrap_or(name)) {
        "accesskeyid" | "accesskey" => Setting::AccessKey,
        "secretaccesskey" | "secretkey" => Setting::SecretKey,
        "sessiontoken" => Setting::SessionToken,
        "region" => Setting::Region,
        "defaultregion" => Setting::DefaultRegion,
        "endpointurls3" => Setting::S3Endpoint,
        "endpointurl" | "endpoint" => Setting::Endpoint,
        _ => return None,
    };
    Some((name, value.trim().to_owned())).filter(|(_, value)| !value.is_empty())
}

/// Returns a value without its quotes, and without a comment after it.
fn unquote(value: &str) -> &str {
    let value = value.trim();
    let quoted = ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.split_once(*quote));
    let commented = || [" #", "\t#", " ;"].iter().find_map(|mark| value.split_once(mark));
    quoted.or_else(commented).map_or(value, |(value, _)| value)
}

fn json_settings(json: &Value) -> Settings {
    let mut settings = Settings::new();
    for (name, value) in json.as_object().into_iter().flatten() {
        settings.extend(value.as_str().and_then(|value| setting(name, value)));
        settings.extend(json_settings(value));
    }
    settings
}

fn csv_settings(text: &str) -> Option<Settings> {
    [',', ';', '\t', '|'].into_iter().find_map(|separator| {
        let mut rows = text.lines().filter(|line| !line.starts_with('#')).map(|line| cells(line, separator));
        let has =
            |row: &[&str], wanted| row.iter().filter_map(|cell| setting(cell, cell)).any(|(name, _)| name == wanted);
        let header = rows.find(|row| has(row, Setting::AccessKey) && has(row, Setting::SecretKey))?;
        let rows = rows.filter(|row| *row != header && row.iter().filter(|cell| !cell.is_empty()).count() > 1);
        Some(rows.flat_map(|row| header.iter().zip(row)).filter_map(|(name, value)| setting(name, value)).collect())
    })
}

fn cells(line: &str, separator: char) -> Vec<&str> {
    let mut is_quoted = false;
    let ends_cell = |letter| {
        is_quoted ^= letter == '"';
        letter == separator && !is_quoted
    };
    line.split(ends_cell).map(unquote).collect()
}

fn profile_settings(text: &str, wanted: Option<&str>) -> Result<Settings> {
    let mut profiles = BTreeMap::<&str, Settings>::new();
    let mut current = wanted.unwrap_or(DEFAULT_PROFILE);
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        let pair = |separator| line.split_once(separator).and_then(|(name, value)| setting(name, unquote(value)));
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            current = unquote(name.trim().trim_start_matches("profile "));
        } else if let Some(found) = pair('=').or_else(|| pair(':')) {
            profiles.entry(current).or_default().push(found);
        }
    }
    if profiles.is_empty() || (wanted.is_none() && profiles.len() == 1) {
        return Ok(profiles.into_values().next().unwrap_or_default());
    }
    let wanted = wanted.unwrap_or(DEFAULT_PROFILE);
    profiles.remove(wanted).ok_or_else(|| {
        let names = Vec::from_iter(profiles.into_keys()).join(", ");
        RepoError::invalid(format!("the credentials have no profile {wanted}; choose one of: {names}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_gives_the_same_keys() {
        for text in [
            "[other]\naws_access_key_id=x\n[default]\naws_access_key_id = ID\naws_secret_access_key = a/b+c= # new",
            "[profile only]\r\naws_access_key_id: ID\r\naws_secret_access_key: a/b+c=\r\n",
            "#AWS_ACCESS_KEY_ID=old\nexport AWS_ACCESS_KEY_ID=\"ID\"\nAWS_SECRET_ACCESS_KEY='a/b+c='",
            "$Env:AWS_ACCESS_KEY_ID=\"ID\"\nSET AWS_SECRET_ACCESS_KEY=a/b+c=",
            "\u{feff}Access key ID,Secret access key\r\nID,a/b+c=\r\n",
            "User name;Password;Access key ID;Secret access key\nme;\"x;y\";ID;a/b+c=\n;;;",
            "AWSAccessKeyId=ID\nAWSSecretKey=a/b+c=",
            r#"{"AccessKey": {"AccessKeyId": "ID", "SecretAccessKey": "a\/b+c="}}"#,
        ] {
            let wide: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            for file in [text.as_bytes(), &wide] {
                let found = S3Credentials::parse(file, None).unwrap();
                assert_eq!([found.access_key, found.secret_key], ["ID", "a/b+c="], "{text}");
            }
        }
    }

    #[test]
    fn unclear_files_are_refused_without_their_values() {
        for (text, profile, expected) in [
            (r#"{"AccessKeyId": "hidden",}"#, None, "no valid JSON"),
            ("access_key=\0a\0\nsecret_key=hidden", None, "no text in UTF-8"),
            ("ID:hidden", None, "lack AWS_ACCESS_KEY_ID"),
            ("Access key ID,Secret access key\na,hidden\nb,hidden", None, "several values"),
            ("[a]\naccess_key=hidden\n[b]\naccess_key=hidden", None, "one of: a, b"),
            ("[default]\naccess_key=a\nsecret_key=hidden", Some("work"), "no profile work"),
        ] {
            let error = S3Credentials::parse(text.as_bytes(), profile).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
    }
}
