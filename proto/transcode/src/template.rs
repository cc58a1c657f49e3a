//! Path templates, such as `/v1/topics/{topic}/groups/{group}:settle`.

use percent_encoding::percent_decode_str;

/// A parsed path template.
#[derive(Clone, Debug)]
pub(crate) struct Template {
    segments: Vec<Segment>,
    /// The custom verb after the final colon.
    verb: Option<&'static str>,
}

#[derive(Clone, Debug)]
enum Segment {
    Literal(&'static str),
    Field(&'static str),
}

impl Template {
    pub(crate) fn new(path: &'static str) -> Template {
        let (path, verb) = match path.rsplit_once(':') {
            Some((path, verb)) => (path, Some(verb)),
            None => (path, None),
        };
        let segment = |text: &'static str| match text.strip_prefix('{').and_then(|text| text.strip_suffix('}')) {
            Some(field) => Segment::Field(field),
            None => Segment::Literal(text),
        };
        Template { segments: path.trim_start_matches('/').split('/').map(segment).collect(), verb }
    }

    /// Returns whether the template ends with a verb. Such templates must be tried first.
    pub(crate) fn has_verb(&self) -> bool {
        self.verb.is_some()
    }

    /// The names of its fields.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &'static str> {
        self.segments.iter().filter_map(|segment| match segment {
            Segment::Field(name) => Some(*name),
            Segment::Literal(_) => None,
        })
    }

    /// Matches a path and returns the percent-decoded field values. A value that is not UTF-8 does not match.
    pub(crate) fn captures(&self, path: &str) -> Option<Vec<(&'static str, String)>> {
        let path = match self.verb {
            Some(verb) => path.strip_suffix(verb)?.strip_suffix(':')?,
            None => path,
        };
        let mut parts = path.strip_prefix('/')?.split('/');
        let mut values = Vec::new();
        for segment in &self.segments {
            let part = parts.next()?;
            match segment {
                Segment::Literal(text) if *text == part => {}
                Segment::Field(name) if !part.is_empty() => {
                    values.push((*name, percent_decode_str(part).decode_utf8().ok()?.into_owned()));
                }
                _ => return None,
            }
        }
        parts.next().is_none().then_some(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_fits_segment_by_segment() {
        let fit = |template, path| Template::new(template).captures(path);
        let settle = "/v1/topics/{topic}/groups/{group}:settle";
        let found = fit(settle, "/v1/topics/a%2Fb/groups/g:x:settle").expect("fits");
        assert_eq!(found, [("topic", "a/b".to_owned()), ("group", "g:x".to_owned())]);
        for other in ["/v1/topics/a/groups/g", "/v1/topics//groups/g:settle", "/v1/topics/a/groups/g:settle/", "*", ""]
        {
            assert_eq!(fit(settle, other), None, "{other}");
        }
        assert_eq!(fit("/v1/services/{name}", "/v1/services/thrift:Cart"), Some(vec![("name", "thrift:Cart".into())]));
        assert_eq!(fit("/v1/services/{name}", "/v1/services/%ff"), None);
        assert_eq!(fit("/v1/cluster:rebalance", "/v1/cluster:rebalance"), Some(vec![]));
    }
}
