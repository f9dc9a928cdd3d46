//! The parser for `.proto` files. It checks only syntax; `check` and `link` check semantics.

use klamm_util::sort::SharedSort;

use super::lexer::{Lexer, float, integer};
use super::syntax::{
    Constant, EDITIONS, Enum, EnumValue, Extend, FIELD_NUMBER_MAX, Field, File, Import, Label, Message,
    Method, Oneof, Options, Parameter, Range, Reserved, SYNTAX_DEPTH_MAX, Service, Syntax, VISIBILITIES,
    is_map_key,
};
use crate::error::{InputError, fail};
use crate::limits::{check_name_size, next_depth};

pub(super) fn parse(text: &str) -> Result<File, InputError> {
    let mut lexer = Lexer::new(text);
    lexer.file().map_err(|error| error.at_offset(text, text.len() - lexer.rest.len()))
}

impl Lexer<'_> {
    fn file(&mut self) -> Result<File, InputError> {
        let mut file = File { syntax: self.syntax()?, ..File::default() };
        while !self.token.is_empty() {
            if file.package.is_empty() && self.eat("package") {
                file.package = self.separated(".", Self::name)?.join(".");
                self.expect(";")?;
            } else if self.eat("import") {
                let kinds =
                    [("public", Import::Public), ("weak", Import::Weak), ("option", Import::ForOptions)];
                let kind = kinds
                    .into_iter()
                    .find(|(keyword, _)| self.eat(keyword))
                    .map_or(Import::Plain, |(_, kind)| kind);
                file.imports.push((kind, self.text()?));
                self.expect(";")?;
            } else if self.eat("service") {
                file.services.push(self.service()?);
            } else if !self.eat(";") && !self.definition(&mut file.body, 0)? {
                return self.expected(
                    "message, enum, service, extend, import, option or a single package statement",
                );
            }
        }

        file.imports.shared_sort_by_key(|(kind, _)| *kind);
        put_groups_last(&mut file.body);
        Ok(file)
    }

    fn syntax(&mut self) -> Result<Syntax, InputError> {
        if !matches!(self.token, "syntax" | "edition") {
            return Ok(Syntax::Unspecified);
        }
        let keyword = self.advance();
        self.expect("=")?;
        let name = self.text()?;
        let syntax = match (keyword, name.as_str(), EDITIONS.iter().find(|edition| edition.0 == name)) {
            ("syntax", "proto2", _) => Syntax::Proto2,
            ("syntax", "proto3", _) => Syntax::Proto3,
            ("edition", _, Some(edition)) => Syntax::Edition(edition),
            _ => return fail!("unknown {keyword} `{name}`"),
        };
        self.expect(";")?;
        Ok(syntax)
    }

    /// Parses a statement that is allowed both in a file and in a message. Returns `false` if the next
    /// statement is not one.
    fn definition(&mut self, parent: &mut Message, depth: usize) -> Result<bool, InputError> {
        let visibility = VISIBILITIES.iter().copied().find(|keyword| {
            self.token == *keyword
                && matches!(self.lookahead().token, "message" | "enum")
                && self.lookahead().lookahead().is_at_name()
        });
        if visibility.is_some() {
            self.advance();
        }

        if self.eat("message") {
            let name = self.name()?;
            parent.messages.push(Message { name, visibility, ..self.message_body(depth)? });
        } else if self.eat("enum") {
            parent.enums.push(Enum { visibility, ..self.enumeration()? });
        } else if self.eat("extend") {
            let mut extend = Extend { extendee: self.type_name()?, fields: Vec::new() };
            self.block(|this| {
                extend.fields.push(this.non_map_field(parent, depth)?);
                Ok(())
            })?;
            parent.extends.push(extend);
        } else {
            return self.option_statement(&mut parent.options);
        }
        Ok(true)
    }

    fn message_body(&mut self, depth: usize) -> Result<Message, InputError> {
        let depth = next_depth(depth, SYNTAX_DEPTH_MAX)?;
        let mut message = Message::default();
        self.block(|this| {
            if this.eat("reserved") {
                message.reserved.push(this.reserved(1, FIELD_NUMBER_MAX)?);
            } else if this.eat("extensions") {
                let ranges = this.separated(",", |this| this.range(1, FIELD_NUMBER_MAX))?;
                let options = this.options_in_brackets()?;
                // A descriptor repeats the options for each range.
                if !options.is_empty() && ranges.len() > SYNTAX_DEPTH_MAX {
                    return fail!("at most {SYNTAX_DEPTH_MAX} extension ranges can share the same options");
                }
                message.extension_ranges.push((ranges, options));
                this.expect(";")?;
            } else if this.eat("oneof") {
                let oneof = this.oneof(&mut message, depth)?;
                message.oneofs.push(oneof);
            } else if !this.definition(&mut message, depth)? {
                let field = this.field(&mut message, depth)?;
                message.fields.push(field);
            }
            Ok(())
        })?;

        put_groups_last(&mut message);
        Ok(message)
    }

    fn oneof(&mut self, parent: &mut Message, depth: usize) -> Result<Oneof, InputError> {
        let mut oneof = Oneof { name: self.name()?, ..Oneof::default() };
        self.block(|this| {
            if Label::ALL.iter().any(|label| label.keyword() == this.token) {
                return fail!("a field in a oneof cannot have a label");
            }
            if !this.option_statement(&mut oneof.options)? {
                oneof.fields.push(this.non_map_field(parent, depth)?);
            }
            Ok(())
        })?;
        Ok(oneof)
    }

    fn non_map_field(&mut self, parent: &mut Message, depth: usize) -> Result<Field, InputError> {
        if self.is_at_map() { fail!("a map field is not allowed here") } else { self.field(parent, depth) }
    }

    fn is_at_map(&self) -> bool {
        self.token == "map" && self.lookahead().token == "<"
    }

    fn field(&mut self, parent: &mut Message, depth: usize) -> Result<Field, InputError> {
        let mut field = Field::default();
        if self.is_at_map() {
            // The map's entry is a nested message, so it needs one more level.
            next_depth(depth, SYNTAX_DEPTH_MAX)?;
            *self = self.lookahead().lookahead();
            if !is_map_key(self.token) {
                return self.expected("an integer type, bool or string as the key");
            }
            field.map_key = Some(self.name()?);
            self.expect(",")?;
            field.type_name = self.type_name()?;
            self.expect(">")?;
        } else {
            field.label = Label::ALL.into_iter().find(|label| self.eat(label.keyword()));
            field.type_name = self.type_name()?;
            field.is_group = field.type_name == "group";
        }

        if field.is_group && !self.token.starts_with(|first: char| first.is_ascii_uppercase()) {
            return self.expected("a name that starts with a capital letter");
        }
        field.name = self.name()?;
        self.expect("=")?;
        field.number = self.number(1, FIELD_NUMBER_MAX)?;
        field.options = self.options_in_brackets()?;

        if field.is_group {
            parent.messages.push(Message {
                name: field.name.clone(),
                is_group: true,
                ..self.message_body(depth)?
            });
            field.type_name = field.name.clone();
            field.name.make_ascii_lowercase();
        } else {
            self.expect(";")?;
        }
        Ok(field)
    }

    fn enumeration(&mut self) -> Result<Enum, InputError> {
        let mut enumeration = Enum { name: self.name()?, ..Enum::default() };
        self.block(|this| {
            if this.eat("reserved") {
                enumeration.reserved.push(this.reserved(i32::MIN, i32::MAX)?);
            } else if !this.option_statement(&mut enumeration.options)? {
                let name = this.name()?;
                this.expect("=")?;
                let number = this.number(i32::MIN, i32::MAX)?;
                enumeration.values.push(EnumValue { name, number, options: this.options_in_brackets()? });
                this.expect(";")?;
            }
            Ok(())
        })?;
        Ok(enumeration)
    }

    fn service(&mut self) -> Result<Service, InputError> {
        let mut service = Service { name: self.name()?, ..Service::default() };
        self.block(|this| {
            if !this.option_statement(&mut service.options)? {
                service.methods.push(this.method()?);
            }
            Ok(())
        })?;
        Ok(service)
    }

    fn method(&mut self) -> Result<Method, InputError> {
        self.expect("rpc")?;
        let name = self.name()?;
        let input = self.parameter()?;
        self.expect("returns")?;
        let output = self.parameter()?;
        let mut options = Options::new();
        if !self.eat(";") {
            self.block(|this| {
                if this.option_statement(&mut options)? { Ok(()) } else { this.expected("an option") }
            })?;
        }
        Ok(Method { name, input, output, options })
    }

    fn parameter(&mut self) -> Result<Parameter, InputError> {
        self.expect("(")?;
        // A package may be called `stream`.
        let is_stream = !self.rest.starts_with("stream.") && self.eat("stream");
        let type_name = self.type_name()?;
        self.expect(")")?;
        Ok(Parameter { is_stream, type_name })
    }

    fn reserved(&mut self, min: i32, max: i32) -> Result<Reserved, InputError> {
        let reserved = if self.is_at_string() || self.is_at_name() {
            Reserved::Names(
                self.separated(",", |this| if this.is_at_name() { this.name() } else { this.text() })?,
            )
        } else {
            Reserved::Numbers(self.separated(",", |this| this.range(min, max))?)
        };
        self.expect(";")?;
        Ok(reserved)
    }

    fn range(&mut self, min: i32, max: i32) -> Result<Range, InputError> {
        let first = self.number(min, max)?;
        if !self.eat("to") {
            return Ok((first, first));
        }
        // In text that was printed from a descriptor, a range may end after the maximum number.
        Ok((first, if self.eat("max") { max } else { self.number(first, i32::MAX)?.min(max) }))
    }

    fn number(&mut self, min: i32, max: i32) -> Result<i32, InputError> {
        let sign = if self.eat("-") { -1 } else { 1 };
        let number = integer(self.token).and_then(|magnitude| i32::try_from(sign * magnitude).ok());
        let Some(number) = number.filter(|number| (min..=max).contains(number)) else {
            return self.expected(&format!("a number from {min} to {max}"));
        };
        self.advance();
        Ok(number)
    }

    fn option_statement(&mut self, options: &mut Options) -> Result<bool, InputError> {
        let is_option = self.eat("option");
        if is_option {
            options.push(self.option()?);
            self.expect(";")?;
        }
        Ok(is_option)
    }

    fn options_in_brackets(&mut self) -> Result<Options, InputError> {
        if !self.eat("[") {
            return Ok(Options::new());
        }
        let options = self.separated(",", Self::option)?;
        self.expect("]")?;
        Ok(options)
    }

    fn option(&mut self) -> Result<(String, Constant), InputError> {
        let parts = self.separated(".", |this| {
            if !this.eat("(") {
                return this.name();
            }
            let name = this.type_name()?;
            this.expect(")")?;
            Ok(format!("({name})"))
        })?;
        let depth = next_depth(parts.len() - 1, SYNTAX_DEPTH_MAX)?;
        self.expect("=")?;
        Ok((parts.join("."), self.constant_or_list(depth)?))
    }

    fn constant_or_list(&mut self, depth: usize) -> Result<Constant, InputError> {
        if !self.eat("[") {
            return self.constant(depth);
        }
        let items =
            if self.token == "]" { Vec::new() } else { self.separated(",", |this| this.constant(depth))? };
        self.expect("]")?;
        Ok(Constant::List(items))
    }

    fn constant(&mut self, depth: usize) -> Result<Constant, InputError> {
        if self.is_at_string() {
            return self.string().map(Constant::Text);
        }
        if let Some((_, end)) = [("{", "}"), ("<", ">")].into_iter().find(|(start, _)| self.eat(start)) {
            return self.message_constant(end, next_depth(depth, SYNTAX_DEPTH_MAX)?);
        }
        let sign = if !self.eat("+") && self.eat("-") { "-" } else { "" };
        if !self.is_at_name() && integer(self.token).is_none() && float(self.token).is_none() {
            return self.expected("a value");
        }
        Ok(Constant::Word(format!("{sign}{}", self.advance())))
    }

    fn message_constant(&mut self, end: &str, depth: usize) -> Result<Constant, InputError> {
        let mut members = Options::new();
        while !self.eat(end) {
            let name = if self.eat("[") {
                let name = self.separated("/", Self::type_name)?.join("/");
                self.expect("]")?;
                format!("[{name}]")
            } else {
                self.name()?
            };
            if !matches!(self.token, "{" | "<" | "[") {
                self.expect(":")?;
            }
            members.push((name, self.constant_or_list(depth)?));
            let _is_separated = self.eat(",") || self.eat(";");
        }
        Ok(Constant::Message(members))
    }

    fn type_name(&mut self) -> Result<String, InputError> {
        let dot = if self.eat(".") { "." } else { "" };
        let name = self.separated(".", Self::name)?.join(".");
        check_name_size(&name)?;
        Ok(format!("{dot}{name}"))
    }

    fn text(&mut self) -> Result<String, InputError> {
        String::from_utf8(self.string()?).map_err(|_| InputError::new("the string is not valid UTF-8"))
    }

    fn block(
        &mut self,
        mut statement: impl FnMut(&mut Self) -> Result<(), InputError>,
    ) -> Result<(), InputError> {
        self.expect("{")?;
        while !self.eat("}") {
            if self.token.is_empty() {
                return self.expected("`}`");
            }
            if !self.eat(";") {
                statement(self)?;
            }
        }
        Ok(())
    }

    fn separated<T>(
        &mut self,
        separator: &str,
        item: impl Fn(&mut Self) -> Result<T, InputError>,
    ) -> Result<Vec<T>, InputError> {
        let mut items = vec![item(self)?];
        while self.eat(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }
}

/// Sorts groups after the other messages. The printer writes a group with its field, and that must not change
/// the position of any message.
fn put_groups_last(message: &mut Message) {
    message.messages.shared_sort_by_key(|inner| inner.is_group.then(|| inner.name.clone()));
}
