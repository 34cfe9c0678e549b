//! XML in requests and answers.

use crate::failure::{Code, Failure, Result};
use quick_xml::events::Event;
use std::fmt::{self, Display, Write};
use std::str::FromStr;

pub(crate) const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
const DEPTH_MAX: usize = 8;
/// Enough for 10,000 parts with all their fields.
const ELEMENTS_MAX: usize = 100_000;

/// XML 1.0 has no way to write these.
pub(crate) fn is_forbidden(c: char) -> bool {
    matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')
}

/// A document being written.
pub struct Xml {
    text: String,
    root: &'static str,
}

struct Escaping<'a>(&'a mut String);

impl Write for Escaping<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if text.bytes().all(|byte| !matches!(byte, ..b' ' | b'&' | b'<' | b'>' | b'"' | 0x7f | 0xef)) {
            return self.0.write_str(text);
        }
        text.chars().try_for_each(|c| match c {
            '&' => self.0.write_str("&amp;"),
            '<' => self.0.write_str("&lt;"),
            '>' => self.0.write_str("&gt;"),
            '"' => self.0.write_str("&quot;"),
            c if c.is_ascii_control() || is_forbidden(c) => write!(self.0, "&#x{:x};", u32::from(c)),
            c => self.0.write_char(c),
        })
    }
}

impl Xml {
    /// Opens the root element, in S3's namespace.
    pub fn new(root: &'static str) -> Self {
        let text = [DECLARATION, "<", root, " xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">"].concat();
        Self { text, root }
    }

    pub(crate) fn without_namespace(root: &'static str) -> Self {
        Self { text: [DECLARATION, "<", root, ">"].concat(), root }
    }

    /// Markup as it is.
    pub(crate) fn raw(&mut self, markup: &str) -> &mut Self {
        self.text.push_str(markup);
        self
    }

    pub(crate) fn nest(&mut self, name: &str, inner: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        inner(self.raw("<").raw(name).raw(">")).raw("</").raw(name).raw(">")
    }

    pub(crate) fn each<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        inner: impl Fn(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        items.into_iter().fold(self, |xml, item| xml.nest(name, |xml| inner(xml, item)))
    }

    /// Text, escaped.
    pub fn content(&mut self, value: impl Display) -> &mut Self {
        // Writing to a string cannot fail.
        let _ = write!(Escaping(&mut self.text), "{value}");
        self
    }

    pub(crate) fn put(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.nest(name, |xml| xml.content(value))
    }

    pub(crate) fn maybe(&mut self, name: &str, value: Option<impl Display>) -> &mut Self {
        self.each(name, value, |xml, value| xml.content(value))
    }

    pub(crate) fn user(&mut self, name: &str, user: &str) -> &mut Self {
        self.nest(name, |xml| xml.put("ID", user).put("DisplayName", user))
    }

    /// All that is in an element.
    pub(crate) fn copy(&mut self, node: &Node) -> &mut Self {
        if node.children.is_empty() {
            return self.content(&node.text);
        }
        node.children.iter().fold(self, |xml, child| xml.nest(&child.name, |xml| xml.copy(child)))
    }

    /// Closes the root element.
    pub fn end(mut self) -> String {
        let root = self.root;
        self.raw("</").raw(root).raw(">");
        self.text
    }
}

/// An element that was read, without its namespace and attributes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Node {
    pub(crate) name: String,
    /// Its own text, without that of its children.
    pub text: String,
    /// In their order.
    pub children: Vec<Node>,
}

pub(crate) fn malformed(why: impl Display) -> Failure {
    Code::MalformedXML.says(format!("the XML is not as S3 defines it: {why}"))
}

impl Node {
    pub(crate) fn leaf(name: &str, text: String) -> Self {
        Self { name: name.to_owned(), text, children: Vec::new() }
    }

    /// The root, whatever its name: clients differ in that. Only XML's own five entities are known.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let mut reader = quick_xml::Reader::from_str(str::from_utf8(bytes).map_err(malformed)?);
        reader.config_mut().expand_empty_elements = true;
        let (mut parents, mut node, mut count) = (Vec::new(), Self::default(), 0);
        loop {
            match reader.read_event().map_err(malformed)? {
                Event::Start(start) => {
                    count += 1;
                    if parents.len() >= DEPTH_MAX || count > ELEMENTS_MAX {
                        return Err(malformed("it is too deep, or has too many elements"));
                    }
                    let child = Self::leaf(start.local_name().as_ref(), String::new());
                    parents.push(std::mem::replace(&mut node, child));
                }
                Event::End(_) => {
                    let parent = parents.pop().ok_or_else(|| malformed("an end has no beginning"))?;
                    let child = std::mem::replace(&mut node, parent);
                    node.children.push(child);
                }
                Event::Text(text) => node.text.push_str(&text),
                Event::CData(text) => node.text.push_str(&text),
                Event::GeneralRef(name) => {
                    node.text.push(entity(&name).ok_or_else(|| malformed("an entity"))?)
                }
                Event::Decl(_) | Event::Comment(_) => {}
                Event::Eof => break,
                _ => return Err(malformed("it has a document type or an instruction")),
            }
        }
        let is_whole = parents.is_empty() && node.children.len() == 1 && node.text.trim().is_empty();
        node.children.pop().filter(|_| is_whole).ok_or_else(|| malformed("it is not one whole element"))
    }

    /// Refuses other children than these, and a second one of a name unless that ends in `*`.
    pub(crate) fn only(&self, names: &[&str]) -> Result<&Self> {
        let is_known = |child: &&Self| names.iter().any(|name| name.trim_end_matches('*') == child.name);
        let unknown = self.children.iter().find(|child| !is_known(child));
        match unknown.or_else(|| names.iter().find_map(|name| self.all(name).nth(1))) {
            Some(child) => Err(malformed(format_args!("{} is not expected in {}", child.name, self.name))),
            None => Ok(self),
        }
    }

    pub(crate) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    pub(crate) fn child(&self, name: &str) -> Option<&Self> {
        self.all(name).next()
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.child(name).map(|child| child.text.as_str())
    }

    pub(crate) fn needed(&self, name: &str) -> Result<&str> {
        self.text(name).ok_or_else(|| malformed(format_args!("{} has no {name}", self.name)))
    }

    /// The child's value, if the child is there.
    pub(crate) fn read<T>(&self, name: &str, read: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>> {
        let invalid = || malformed(format_args!("{name} is invalid"));
        self.text(name).map(|text| read(text.trim()).ok_or_else(invalid)).transpose()
    }

    pub(crate) fn value<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.read(name, |text| text.to_ascii_lowercase().parse().ok())
    }

    /// Whether the child says the first of two words, and not the second.
    pub(crate) fn either(&self, name: &str, yes: &str, no: &str) -> Result<bool> {
        let text = self.needed(name)?.trim();
        let invalid = || malformed(format_args!("{name} is neither {yes} nor {no}"));
        (text == yes || text == no).then_some(text == yes).ok_or_else(invalid)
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
        let mut xml = Xml::new("Delete");
        xml.put("Key", key);
        let text = xml.end();
        assert!(!text[DECLARATION.len()..].contains(|c: char| c.is_control() || is_forbidden(c)), "{text}");
        assert_eq!(Node::parse(text.as_bytes()).unwrap().text("Key"), Some(key));
    }

    #[test]
    fn namespaces_make_no_difference() {
        let plain = Node::parse(b"<A><B>1</B><C/></A>").unwrap();
        assert_eq!(Node::parse(b"<s:A xmlns:s='x'><s:B><![CDATA[1]]></s:B><!-- --><C></C></s:A>"), Ok(plain));
    }

    #[test]
    fn what_is_deep_wide_broken_or_has_entities_is_refused() {
        let deep = "<a>".repeat(DEPTH_MAX + 1) + &"</a>".repeat(DEPTH_MAX + 1);
        let wide = format!("<a>{}</a>", "<b/>".repeat(ELEMENTS_MAX));
        for text in
            [&deep, &wide, "", "<a>", "<a></b>", "<a/><a/>", "x<a/>", "<a>&x;</a>", "<!DOCTYPE a><a/>"]
        {
            assert_eq!(Node::parse(text.as_bytes()).unwrap_err().code, Code::MalformedXML);
        }
        let twice = Node::parse(b"<a><b/><b/></a>").unwrap();
        assert!(twice.only(&["b*"]).is_ok() && twice.only(&["b"]).is_err() && twice.only(&["c*"]).is_err());
    }
}
