//! The events of libyaml's parser as safe types. PyYAML has the same syntax.

use super::YamlError;
use libyaml_rs as libyaml;
use std::ffi::CStr;
use std::mem::MaybeUninit;

pub(super) enum Event {
    DocumentStart,
    Alias(String),
    Scalar {
        text: String,
        is_plain: bool,
        anchor: Option<String>,
        tag: Option<String>,
    },
    /// A collection begins, with its anchor.
    SequenceStart(Option<String>),
    MappingStart(Option<String>),
    CollectionEnd,
}

/// Calls `take` with each event and its line, until the first error.
pub(super) fn read(
    text: &str,
    mut take: impl FnMut(Event, usize) -> Result<(), YamlError>,
) -> Result<(), YamlError> {
    let (mut parser, mut event) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    let (parser, event) = (parser.as_mut_ptr(), event.as_mut_ptr());
    // SAFETY: the parser does not move, and is deleted before the text. An event is read only after libyaml has filled
    // it, and is copied before it is deleted.
    unsafe {
        if !libyaml::yaml_parser_initialize(parser).ok {
            return Err(YamlError { line: 1, text: "out of memory".into() });
        }
        libyaml::yaml_parser_set_input_string(parser, text.as_ptr(), text.len() as u64);
        let mut outcome = Ok(());
        while outcome.is_ok() {
            if !libyaml::yaml_parser_parse(parser, event).ok {
                outcome = Err(error(&*parser, text));
            } else if (*event).type_ == libyaml::YAML_STREAM_END_EVENT {
                break;
            } else {
                let (copy, line) = (copy(&*event), (*event).start_mark.line as usize + 1);
                libyaml::yaml_event_delete(event);
                outcome = copy.map_or(Ok(()), |copy| take(copy, line));
            }
        }
        libyaml::yaml_parser_delete(parser);
        outcome
    }
}

/// # Safety
/// The parser has filled the event.
unsafe fn copy(event: &libyaml::yaml_event_t) -> Option<Event> {
    // SAFETY: the type tells which field of the union is valid.
    unsafe {
        Some(match event.type_ {
            libyaml::YAML_DOCUMENT_START_EVENT => Event::DocumentStart,
            libyaml::YAML_ALIAS_EVENT => Event::Alias(string(event.data.alias.anchor)?),
            libyaml::YAML_SCALAR_EVENT => {
                let scalar = event.data.scalar;
                let bytes = std::slice::from_raw_parts(scalar.value, scalar.length as usize);
                Event::Scalar {
                    text: String::from_utf8_lossy(bytes).into_owned(),
                    is_plain: scalar.style == libyaml::YAML_PLAIN_SCALAR_STYLE,
                    anchor: string(scalar.anchor),
                    tag: string(scalar.tag),
                }
            }
            libyaml::YAML_SEQUENCE_START_EVENT => {
                Event::SequenceStart(string(event.data.sequence_start.anchor))
            }
            libyaml::YAML_MAPPING_START_EVENT => {
                Event::MappingStart(string(event.data.mapping_start.anchor))
            }
            libyaml::YAML_SEQUENCE_END_EVENT | libyaml::YAML_MAPPING_END_EVENT => {
                Event::CollectionEnd
            }
            _ => return None,
        })
    }
}

/// Describes the parser's error, with a hint if the line contains a tab, because that cause is hard to see.
fn error(parser: &libyaml::yaml_parser_t, text: &str) -> YamlError {
    // A character that YAML forbids has only an offset.
    let before = text.bytes().take(parser.problem_offset as usize);
    let index = before.filter(|byte| *byte == b'\n').count().max(parser.problem_mark.line as usize);
    // SAFETY: both are null or constant strings.
    let [problem, context] =
        [parser.problem, parser.context].map(|it| unsafe { string(it.cast()) });
    let context = context.map(|it| format!(" {it} from line {}", parser.context_mark.line + 1));
    let has_tab = text.lines().nth(index).is_some_and(|line| line.contains('\t'));
    let hint = has_tab.then(|| " (there is a tab in this line: use blanks)".to_owned());
    YamlError { line: index + 1, text: [problem, context, hint].into_iter().flatten().collect() }
}

/// # Safety
/// The pointer is null, or points to bytes that end with a zero.
unsafe fn string(pointer: *const u8) -> Option<String> {
    // SAFETY: as the caller promises.
    (!pointer.is_null())
        .then(|| unsafe { CStr::from_ptr(pointer.cast()) }.to_string_lossy().into_owned())
}
