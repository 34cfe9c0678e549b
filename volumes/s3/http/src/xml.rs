//! XML in requests and responses.

use crate::error::{ErrorCode, Result, S3Error};
use quick_xml::events::Event;
use std::fmt::{self, Display, Write};
use std::str::FromStr;

pub(crate) const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
const DEPTH_MAX: usize = 8;
/// Enough for 10,000 parts with all their fields.
const ELEMENTS_MAX: usize = 100_000;

/// Whether XML 1.0 has no way to write this character.
pub(crate) fn is_forbidden(c: char) -> bool {
    matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')
}

pub(crate) fn replace_forbidden(text: &str) -> String {
    text.replace(is_forbidden, "\u{fffd}")
}

fn may_need_escape(byte: u8) -> bool {
    const DELETE: u8 = 0x7f;
    /// The first byte of U+FFFE and U+FFFF in UTF-8.
    const NONCHARACTER_LEAD: u8 = 0xef;

    matches!(byte, ..b' ' | b'&' | b'<' | b'>' | b'"' | DELETE | NONCHARACTER_LEAD)
}

/// Escapes all that is written through it.
struct Escaping<'a>(&'a mut String);

impl Write for Escaping<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if !text.bytes().any(may_need_escape) {
            return self.0.write_str(text);
        }

        for c in text.chars() {
            match c {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                c if c.is_ascii_control() || is_forbidden(c) => write!(self.0, "&#x{:x};", u32::from(c))?,
                c => self.0.push(c),
            }
        }
        Ok(())
    }
}

/// A document being written.
pub struct XmlWriter {
    text: String,
    root: &'static str,
}

impl XmlWriter {
    /// Opens the root element, in S3's namespace.
    pub fn new(root: &'static str) -> Self {
        Self::in_namespace(root, "http://s3.amazonaws.com/doc/2006-03-01/")
    }

    pub(crate) fn in_namespace(root: &'static str, namespace: &str) -> Self {
        Self { text: [DECLARATION, "<", root, " xmlns=\"", namespace, "\">"].concat(), root }
    }

    pub(crate) fn without_namespace(root: &'static str) -> Self {
        Self { text: [DECLARATION, "<", root, ">"].concat(), root }
    }

    /// Writes markup without escaping it.
    pub(crate) fn raw(&mut self, markup: &str) -> &mut Self {
        self.text.push_str(markup);
        self
    }

    pub(crate) fn open(&mut self, name: &str) -> &mut Self {
        self.raw("<").raw(name).raw(">")
    }

    pub(crate) fn close(&mut self, name: &str) -> &mut Self {
        self.raw("</").raw(name).raw(">")
    }

    /// Writes escaped text.
    pub fn text(&mut self, value: impl Display) -> &mut Self {
        // Writing to a string cannot fail.
        let _ = write!(Escaping(&mut self.text), "{value}");
        self
    }

    pub(crate) fn element(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.open(name).text(value).close(name)
    }

    /// Writes an element if it has a value.
    pub(crate) fn optional(&mut self, name: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.element(name, value);
        }
    }

    pub(crate) fn user(&mut self, name: &str, user: &str) {
        self.open(name).element("ID", user).element("DisplayName", user).close(name);
    }

    /// Writes an element's children, or its text if it has none.
    pub(crate) fn copy_contents(&mut self, element: &Element) {
        if element.children.is_empty() {
            self.text(&element.text);
        }

        for child in &element.children {
            self.open(&child.name);
            self.copy_contents(child);
            self.close(&child.name);
        }
    }

    /// Closes the root element.
    pub fn finish(mut self) -> String {
        self.close(self.root);
        self.text
    }
}

/// An element that was read, without its namespace and attributes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Element {
    pub(crate) name: String,
    /// The element's own text, without that of its children.
    pub text: String,
    pub children: Vec<Element>,
}

pub(crate) fn malformed(why: impl Display) -> S3Error {
    ErrorCode::MalformedXML.error(format!("the XML is not as S3 defines it: {why}"))
}

impl Element {
    pub(crate) fn leaf(name: &str, text: String) -> Self {
        Self { name: name.to_owned(), text, children: Vec::new() }
    }

    /// Parses a document and returns its root, whatever its name, as clients differ in that. Only XML's own five entities
    /// are known.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let mut reader = quick_xml::Reader::from_str(str::from_utf8(bytes).map_err(malformed)?);
        reader.config_mut().expand_empty_elements = true;

        // Outside of the root, `current` is a nameless element that stands for the document.
        let mut current = Self::default();
        let mut parents = Vec::new();
        let mut count = 0;
        loop {
            match reader.read_event().map_err(malformed)? {
                Event::Start(start) => {
                    count += 1;
                    if parents.len() >= DEPTH_MAX || count > ELEMENTS_MAX {
                        return Err(malformed("it is too deep, or has too many elements"));
                    }
                    let child = Self::leaf(start.local_name().as_ref(), String::new());
                    parents.push(std::mem::replace(&mut current, child));
                }
                Event::End(_) => {
                    let parent = parents.pop().ok_or_else(|| malformed("an end has no beginning"))?;
                    let child = std::mem::replace(&mut current, parent);
                    current.children.push(child);
                }
                Event::Text(text) => current.text.push_str(&text),
                Event::CData(text) => current.text.push_str(&text),
                Event::GeneralRef(name) => {
                    current.text.push(entity(&name).ok_or_else(|| malformed("an entity"))?)
                }
                Event::Decl(_) | Event::Comment(_) => {}
                Event::Eof => break,
                _ => return Err(malformed("it has a document type or an instruction")),
            }
        }

        let is_complete = parents.is_empty() && current.children.len() == 1 && current.text.trim().is_empty();
        match current.children.pop() {
            Some(root) if is_complete => Ok(root),
            _ => Err(malformed("it is not one whole element")),
        }
    }

    /// Refuses children with other names than these. A name may occur only once, unless it is listed with a `*` at its end.
    pub(crate) fn check_children(&self, allowed: &[&str]) -> Result<()> {
        let unexpected = |name: &str| malformed(format_args!("{name} is not expected in {}", self.name));

        for child in &self.children {
            if !allowed.iter().any(|name| name.trim_end_matches('*') == child.name) {
                return Err(unexpected(&child.name));
            }
        }

        for name in allowed {
            if !name.ends_with('*') && self.children_named(name).count() > 1 {
                return Err(unexpected(name));
            }
        }
        Ok(())
    }

    pub(crate) fn children_named<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    pub(crate) fn child(&self, name: &str) -> Option<&Self> {
        self.children_named(name).next()
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.child(name).map(|child| child.text.as_str())
    }

    /// The text of a child that has to be present.
    pub(crate) fn required(&self, name: &str) -> Result<&str> {
        self.text(name).ok_or_else(|| malformed(format_args!("{} has no {name}", self.name)))
    }

    /// Parses a child's text, if the child is present.
    pub(crate) fn parse_child<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        let Some(text) = self.text(name) else { return Ok(None) };

        match parse(text.trim()) {
            Some(value) => Ok(Some(value)),
            None => Err(malformed(format_args!("{name} is invalid"))),
        }
    }

    /// Parses a child that holds a number or a boolean.
    pub(crate) fn value<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.parse_child(name, |text| text.to_ascii_lowercase().parse().ok())
    }

    /// Parses a required child that holds one of two words.
    pub(crate) fn switch(&self, name: &str, on: &str, off: &str) -> Result<bool> {
        let text = self.required(name)?.trim();
        if text != on && text != off {
            return Err(malformed(format_args!("{name} is neither {on} nor {off}")));
        }
        Ok(text == on)
    }
}

fn entity(name: &str) -> Option<char> {
    match name {
        "amp" => Some('&'),
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        _ => char::from_u32(match name.strip_prefix("#x") {
            Some(hex) => u32::from_str_radix(hex, 16).ok()?,
            None => name.strip_prefix('#')?.parse().ok()?,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_comes_back_as_it_was() {
        let key = " a&b<c>\"'\r\n\t\0\x01\x7fé\u{ffff} ";
        let mut xml = XmlWriter::new("Delete");
        xml.element("Key", key);
        let text = xml.finish();

        assert!(!text[DECLARATION.len()..].contains(|c: char| c.is_control() || is_forbidden(c)), "{text}");
        assert_eq!(Element::parse(text.as_bytes()).unwrap().text("Key"), Some(key));
    }

    #[test]
    fn namespaces_make_no_difference() {
        let plain = Element::parse(b"<A><B>1</B><C/></A>").unwrap();
        assert_eq!(
            Element::parse(b"<s:A xmlns:s='x'><s:B><![CDATA[1]]></s:B><!-- --><C></C></s:A>"),
            Ok(plain)
        );
    }

    #[test]
    fn what_is_deep_wide_broken_or_has_entities_is_refused() {
        let deep = "<a>".repeat(DEPTH_MAX + 1) + &"</a>".repeat(DEPTH_MAX + 1);
        let wide = format!("<a>{}</a>", "<b/>".repeat(ELEMENTS_MAX));
        for text in
            [&deep, &wide, "", "<a>", "<a></b>", "<a/><a/>", "x<a/>", "<a>&x;</a>", "<!DOCTYPE a><a/>"]
        {
            assert_eq!(Element::parse(text.as_bytes()).unwrap_err().code, ErrorCode::MalformedXML);
        }

        let twice = Element::parse(b"<a><b/><b/></a>").unwrap();
        assert!(twice.check_children(&["b*"]).is_ok());
        assert!(twice.check_children(&["b"]).is_err());
        assert!(twice.check_children(&["c*"]).is_err());
    }
}
