//! Converts the key `x-skep.http`: one route or a list of routes, each a text or a mapping.

use skep_proto::model::route::ROUTES_LABEL;
use skep_proto::pb;

use super::stack::{Converter, memory_of};
use crate::field::{Field, Fields};
use crate::remark::Result;

/// The keys of the long form that have one value, as in the flag `--http`.
const OPTIONS: [&str; 8] =
    ["port", "path", "protocol", "compress", "basic_auth", "forward_auth", "timeout", "max_body"];

impl Converter<'_> {
    /// Returns the routes of a service. Its only port in `expose` is their default port.
    pub(super) fn routes(&mut self, field: Field<'_>, expose: Field<'_>) -> Result<Vec<pb::HttpRoute>> {
        match field.optional_flag() {
            Ok(Some(false)) => return Ok(Vec::new()),
            Ok(Some(true)) => return Err(field.error("needs a route; write its host, such as shop.example.com")),
            _ => {}
        }
        let exposed = match expose.texts()?.as_slice() {
            [only] => only.trim_end_matches("/tcp").parse::<u16>().unwrap_or(0),
            _ => 0,
        };
        // An unset variable must not take a site offline.
        let items = if field.is_text() { vec![field] } else { field.items().unwrap_or_else(|_| vec![field]) };
        let (mut written, mut routes) = (Vec::new(), Vec::new());
        for item in items {
            let (first, hosts) = if item.is_text() { short_form(item)? } else { long_form(item)? };
            written.push((item, first.clone()));
            for host in hosts {
                let mut route = pb::HttpRoute { host, redirect_from: Vec::new(), ..first.clone() };
                route.normalize().map_err(|error| item.place.error(format!("failed to {error}")))?;
                self.budget.spend(memory_of(&route), item.place)?;
                written.push((item, route));
            }
        }
        for (item, mut route) in written {
            if route.port == 0 {
                route.port = exposed.into();
            }
            for name in route.secrets_mut() {
                *name = self.use_object("secrets", name, item)?;
            }
            if let Some((key, rest)) = route.forward_auth.split_once(':')
                && self.service_keys.contains(key)
            {
                route.forward_auth = format!("{}:{rest}", self.service_name(key));
            }
            self.budget.spend(memory_of(&route), item.place)?;
            routes.push(route);
        }
        Ok(routes)
    }

    /// Checks the label with which the `docker` command sets routes. It cannot follow a secret of the file,
    /// whose name changes with its content.
    pub(super) fn check_routes_label(&mut self, service: &Fields<'_>, labels: Field<'_>) -> Result<()> {
        if service.get("labels").pairs()?.contains_key(ROUTES_LABEL) {
            let message = format!("the label {ROUTES_LABEL} has no effect on containers; move it to \"deploy.labels\"");
            self.remarks.notice(service.get("labels").place, message);
        }
        let mut spec = pb::ServiceSpec { labels: labels.pairs()?, ..Default::default() };
        spec.complete_routes().map_err(|error| labels.place.error(format!("failed to {error}")))?;
        if let Some(name) = spec.routes.iter().flat_map(|route| route.secrets()).find(|name| self.creates_secret(name))
        {
            let advice = "write the route in `x-skep: {http: ...}`, or make the secret external";
            return Err(labels
                .place
                .error(format!("the label {ROUTES_LABEL} cannot use the file's secret {name}; {advice}")));
        }
        Ok(())
    }
}

/// Returns the first host of a list, and the other ones. So one variable can hold all hosts of a route.
fn split_hosts(list: &str) -> (&str, Vec<String>) {
    let mut hosts = list.split(|it: char| it == ',' || it.is_whitespace()).filter(|host| !host.is_empty());
    (hosts.next().unwrap_or(list), hosts.map(str::to_owned).collect())
}

/// Returns the route of the first host, and the other hosts.
fn short_form(item: Field<'_>) -> Result<(pb::HttpRoute, Vec<String>)> {
    let text = item.required_text()?;
    // An option has a value, or no dot.
    let is_option = |part: &str| {
        part.split([':', '/']).next().is_some_and(|it| it.contains('=') || !(it.contains('.') || it.trim().is_empty()))
    };
    let option =
        text.match_indices(',').map(|(at, _)| at).find(|at| text[at + 1..].split(',').next().is_some_and(is_option));
    let (list, rest) = text.split_at(text.find([':', '/']).into_iter().chain(option).min().unwrap_or(text.len()));
    if list.contains('=') || !list.contains(|it: char| it == ',' || it.is_whitespace()) {
        return Ok((item.model()?, Vec::new()));
    }
    let (first, others) = split_hosts(list);
    Ok((format!("{first}{rest}").parse().map_err(|error| item.place.error(format!("failed to {error}")))?, others))
}

/// Returns the route of the first host, and the other hosts.
fn long_form(item: Field<'_>) -> Result<(pb::HttpRoute, Vec<String>)> {
    let fields = item.fields()?;
    let mut route = pb::HttpRoute {
        strip_path: fields.get("strip_path").flag()?,
        sticky: fields.get("sticky").flag()?,
        hide_password: fields.get("hide_password").flag()?,
        allow_preflight: fields.get("allow_preflight").flag()?,
        is_unjudged: fields.get("judge").optional_flag()? == Some(false),
        redirect_from: fields.get("redirect_from").text_or_texts()?,
        allow: fields.get("allow").text_or_texts()?,
        headers: fields.get("headers").pairs()?,
        ..Default::default()
    };
    let mut options = vec![("host", fields.get("host"))];
    options.extend(OPTIONS.map(|key| (key, fields.get(key))).into_iter().filter(|(_, field)| !field.is_null()));
    let tls = fields.get("tls");
    if tls.is_text() {
        options.push(("tls", tls));
    } else if tls.is_set() {
        let inner = tls.fields()?;
        options.push(("tls_secret", inner.get("secret")));
        inner.finish()?;
    }
    fields.finish()?;
    if let Some((_, field)) = item.entries()?.into_iter().find(|(_, field)| field.is_null()) {
        return Err(field.error("is empty; give it a value, or remove it"));
    }
    let hosts = fields.get("host").required_text()?;
    let (first, others) = split_hosts(&hosts);
    for (key, field) in options {
        let value = if key == "host" { first.to_owned() } else { field.required_text()? };
        route.set_option(key, &value).map_err(|advice| field.error(format!("cannot be {value:?}: {advice}")))?;
    }
    if route.allow.is_empty() && fields.get("allow").is_set() {
        return Err(fields
            .get("allow")
            .error("is an empty list; name the permitted clients, or remove it to permit all"));
    }
    route.normalize().map_err(|error| item.place.error(format!("failed to {error}")))?;
    Ok((route, others))
}
