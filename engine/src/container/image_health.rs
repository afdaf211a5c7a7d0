//! Converts the health check of an image to the health check of a container.

use skep_image::ImageHealthCheck;

use super::{HealthCheck, HealthTest};

impl From<&ImageHealthCheck> for HealthCheck {
    fn from(check: &ImageHealthCheck) -> Self {
        let test = match check.test.split_first() {
            None => HealthTest::Inherit,
            Some((kind, rest)) => match (kind.as_str(), rest) {
                ("CMD", [_, ..]) => HealthTest::Command(rest.to_vec()),
                ("CMD-SHELL", [command, ..]) => HealthTest::Shell(command.clone()),
                _ => HealthTest::None,
            },
        };
        Self {
            test,
            interval: check.interval,
            timeout: check.timeout,
            start_period: check.start_period,
            start_interval: check.start_interval,
            retries: check.retries,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_word_of_a_health_check_command_selects_its_type() {
        let test = |words: &[&str]| {
            let test = words.iter().map(|&word| word.to_owned()).collect();
            HealthCheck::from(&ImageHealthCheck { test, ..ImageHealthCheck::default() }).test
        };
        assert_eq!(test(&["CMD", "a", "b"]), HealthTest::Command(vec!["a".to_owned(), "b".to_owned()]));
        assert_eq!(test(&["CMD-SHELL", "a b"]), HealthTest::Shell("a b".to_owned()));
        assert_eq!(test(&[]), HealthTest::Inherit);
        for invalid in [&["NONE"][..], &["CMD"], &["x", "y"]] {
            assert_eq!(test(invalid), HealthTest::None, "{invalid:?}");
        }
    }
}
