//! Calls the parser of libyaml. serde_yaml uses the same library, but hides the line numbers.
#![expect(unsafe_code, reason = "the library has the interface of its original in C")]

use std::ffi::CStr;
use std::marker::PhantomData;
use std::mem::MaybeUninit;

use unsafe_libyaml::{
    YAML_ALIAS_EVENT, YAML_MAPPING_END_EVENT, YAML_MAPPING_START_EVENT, YAML_NO_EVENT, YAML_PLAIN_SCALAR_STYLE,
    YAML_READER_ERROR, YAML_SCALAR_EVENT, YAML_SEQUENCE_END_EVENT, YAML_SEQUENCE_START_EVENT, YAML_STREAM_END_EVENT,
    yaml_event_delete, yaml_event_t, yaml_parser_delete, yaml_parser_initialize, yaml_parser_parse,
    yaml_parser_set_input_string, yaml_parser_t,
};

use super::tokens::{SyntaxError, Token, TokenKind};

/// Reads the tokens of one text.
pub(super) struct Libyaml<'a> {
    /// A leaked box. The parser points to itself, so it must not move.
    parser: *mut yaml_parser_t,
    input: PhantomData<&'a str>,
    input_bytes: usize,
}

impl<'a> Libyaml<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let parser = Box::into_raw(Box::<yaml_parser_t>::new_uninit()).cast();
        // SAFETY: the memory has the size of a parser. The call initializes all of it.
        assert!(unsafe { yaml_parser_initialize(parser) }.ok, "only an allocation can fail");
        // SAFETY: the parser is initialized, and the text outlives it.
        unsafe { yaml_parser_set_input_string(parser, text.as_ptr(), text.len() as u64) };
        Self { parser, input: PhantomData, input_bytes: text.len() }
    }

    fn error(&self) -> SyntaxError {
        // SAFETY: the parser is initialized, and no call into the library is running.
        let parser = unsafe { &*self.parser };
        // SAFETY: these two fields are null, or they point to constant strings.
        let [problem, context] = [parser.problem, parser.context].map(|text| unsafe { copied(text.cast()) });
        let mut message = problem.unwrap_or_default();
        let is_reader = parser.error == YAML_READER_ERROR;
        let mut offset = number(if is_reader { parser.problem_offset } else { parser.problem_mark.index });
        if let Some(context) = context {
            // The parser finds a missing quote, bracket or colon only after the line that lacks it.
            if offset >= self.input_bytes || message.starts_with("could not find") {
                offset = number(parser.context_mark.index);
            }
            message = format!("{message} {context}");
        }
        SyntaxError { offset, message }
    }
}

impl Iterator for Libyaml<'_> {
    type Item = Result<Token, SyntaxError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let mut event = MaybeUninit::uninit();
            // SAFETY: the parser is initialized, and `event` has room for the result.
            if !unsafe { yaml_parser_parse(self.parser, event.as_mut_ptr()) }.ok {
                return Some(Err(self.error()));
            }
            // SAFETY: a successful call has written the whole event.
            let event = unsafe { event.assume_init_mut() };
            let is_last = matches!(event.type_, YAML_STREAM_END_EVENT | YAML_NO_EVENT);
            // SAFETY: the event comes from the parser, and is not deleted yet.
            let token = unsafe { token(event) };
            // SAFETY: the token has its own copies of the strings, and the event is not used again.
            unsafe { yaml_event_delete(event) };
            if is_last || token.is_some() {
                return token.map(Ok);
            }
        }
    }
}

impl Drop for Libyaml<'_> {
    fn drop(&mut self) {
        // SAFETY: the parser is initialized, and is not used again.
        unsafe { yaml_parser_delete(self.parser) };
        // SAFETY: the pointer comes from `Box::into_raw` with this type.
        drop(unsafe { Box::from_raw(self.parser.cast::<MaybeUninit<yaml_parser_t>>()) });
    }
}

/// Copies an event. Returns `None` for the events that delimit documents and the stream.
///
/// # Safety
/// The event must be a result of the parser that is not deleted yet.
unsafe fn token(event: &yaml_event_t) -> Option<Token> {
    let none = std::ptr::null_mut();
    let (kind, anchor, tag) = match event.type_ {
        YAML_SCALAR_EVENT => {
            // SAFETY: the type of the event selects this field of the union.
            let data = unsafe { &event.data.scalar };
            // SAFETY: the value of a scalar is never null, and has this length.
            let bytes = unsafe { std::slice::from_raw_parts(data.value, number(data.length)) };
            let is_plain = data.style == YAML_PLAIN_SCALAR_STYLE;
            (TokenKind::Scalar { text: String::from_utf8_lossy(bytes).into_owned(), is_plain }, data.anchor, data.tag)
        }
        YAML_SEQUENCE_START_EVENT => {
            // SAFETY: the type of the event selects this field of the union.
            let data = unsafe { &event.data.sequence_start };
            (TokenKind::ListStart, data.anchor, data.tag)
        }
        YAML_MAPPING_START_EVENT => {
            // SAFETY: the type of the event selects this field of the union.
            let data = unsafe { &event.data.mapping_start };
            (TokenKind::MapStart, data.anchor, data.tag)
        }
        // SAFETY: the type of the event selects this field of the union.
        YAML_ALIAS_EVENT => (TokenKind::Alias { start: 0 }, unsafe { event.data.alias.anchor }, none),
        YAML_SEQUENCE_END_EVENT | YAML_MAPPING_END_EVENT => (TokenKind::End, none, none),
        _ => return None,
    };
    // SAFETY: anchors and tags are null, or they are strings that the event owns.
    let [anchor, tag] = [anchor, tag].map(|text| unsafe { copied(text) });
    Some(Token { kind, anchor, tag, line: number(event.start_mark.line) + 1 })
}

/// Copies a string of the library. Returns `None` for the null pointer.
///
/// # Safety
/// The pointer must be null, or point to bytes that end with a zero byte.
unsafe fn copied(text: *const u8) -> Option<String> {
    // SAFETY: the caller guarantees the zero byte.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text.cast()) }.to_string_lossy().into_owned())
}

fn number(count: u64) -> usize {
    usize::try_from(count).expect("a position in a text that is in memory")
}
