//! Parses the `WWW-Authenticate` header, which tells the client how to authenticate to a registry.

/// An authentication method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    /// Each request contains the user name and the password.
    Basic,
    /// Each request contains a token, which the client gets from a token service.
    Bearer {
        /// URL of the token service.
        realm: String,
        /// The name by which the token service knows the registry. This is often the registry's
        /// host name.
        service: String,
        /// The permissions that the request needs, separated by spaces. Can be empty.
        scope: String,
    },
}

/// Returns the supported authentication methods in `headers`, the best one first. Token
/// authentication is preferred, because it sends the password only to the token service. Malformed
/// parts of a header are skipped.
///
/// *Source*: RFC 9110, section 11.6.1.
pub(super) fn parse<'a>(headers: impl Iterator<Item = &'a str>) -> Vec<Challenge> {
    let mut found: Vec<Challenge> = headers.flat_map(|header| ChallengeParser { rest: header }.challenges()).collect();
    found.sort_by_key(|challenge| *challenge == Challenge::Basic);
    found
}

/// Parses one header from left to right. Each step consumes input or ends the loop, so parsing
/// takes linear time.
struct ChallengeParser<'a> {
    rest: &'a str,
}

impl ChallengeParser<'_> {
    fn challenges(mut self) -> Vec<Challenge> {
        let mut found = Vec::new();
        loop {
            self.skip(&[' ', '\t', ',']);
            let scheme = self.token();
            if scheme.is_empty() {
                return found;
            }
            let parameters = self.parameters();
            let value = |name: &str| {
                let pair = parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
                pair.map(|(_, value)| value.clone()).unwrap_or_default()
            };
            if scheme.eq_ignore_ascii_case("basic") {
                found.push(Challenge::Basic);
            } else if scheme.eq_ignore_ascii_case("bearer") && !value("realm").is_empty() {
                found.push(Challenge::Bearer {
                    realm: value("realm"),
                    service: value("service"),
                    scope: value("scope"),
                });
            }
        }
    }

    /// Reads `name=value` pairs until the next scheme. A name without `=` is a scheme.
    fn parameters(&mut self) -> Vec<(String, String)> {
        let mut pairs = Vec::new();
        loop {
            self.skip(&[' ', '\t', ',']);
            let start = self.rest;
            let name = self.token();
            self.skip(&[' ', '\t']);
            let Some(after) = self.rest.strip_prefix('=').filter(|_| !name.is_empty()) else {
                self.rest = start;
                return pairs;
            };
            self.rest = after;
            self.skip(&[' ', '\t']);
            pairs.push((name, self.value()));
        }
    }

    fn value(&mut self) -> String {
        let Some(quoted) = self.rest.strip_prefix('"') else { return self.token() };
        let (mut value, mut is_escaped) = (String::new(), false);
        for (index, letter) in quoted.char_indices() {
            match letter {
                _ if is_escaped => is_escaped = false,
                '\\' => {
                    is_escaped = true;
                    continue;
                }
                '"' => {
                    self.rest = &quoted[index + 1..];
                    return value;
                }
                _ => {}
            }
            value.push(letter);
        }
        self.rest = "";
        value
    }

    /// Reads the text before the next separator.
    fn token(&mut self) -> String {
        let end = self.rest.find([' ', '\t', ',', '=', '"']).unwrap_or(self.rest.len());
        let (token, rest) = self.rest.split_at(end);
        self.rest = rest;
        token.to_owned()
    }

    fn skip(&mut self, letters: &[char]) {
        self.rest = self.rest.trim_start_matches(letters);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bearer(realm: &str, service: &str) -> Challenge {
        Challenge::Bearer { realm: realm.to_owned(), service: service.to_owned(), scope: String::new() }
    }

    #[test]
    fn login_challenges_of_real_registries_can_be_parsed() {
        let table = [
            (
                r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull,push""#,
                vec![Challenge::Bearer {
                    realm: "https://auth.docker.io/token".into(),
                    service: "registry.docker.io".into(),
                    scope: "repository:a/b:pull,push".into(),
                }],
            ),
            (r#"Basic realm="Registry Realm""#, vec![Challenge::Basic]),
            (r"basic", vec![Challenge::Basic]),
            (r#"BEARER Realm = "https://a/" , service=b"#, vec![bearer("https://a/", "b")]),
            (
                r#"Basic realm="x, Bearer realm=y", Bearer realm="https://a/""#,
                vec![bearer("https://a/", ""), Challenge::Basic],
            ),
            (r#"Negotiate, Basic charset="UTF-8""#, vec![Challenge::Basic]),
            (r#"Bearer realm="https://a/\"b""#, vec![bearer("https://a/\"b", "")]),
            (r"Bearer", vec![]),
            ("", vec![]),
            (r#"="""#, vec![]),
        ];
        for (header, challenges) in table {
            assert_eq!(parse([header].into_iter()), challenges, "{header}");
        }
    }

    proptest! {
        #[test]
        fn parser_does_not_panic_if_the_header_is_malformed(header in "[ ,=\"\\\\a-cBearbsic]{0,60}|\\PC{0,40}") {
            parse([header.as_str()].into_iter());
        }
    }
}
