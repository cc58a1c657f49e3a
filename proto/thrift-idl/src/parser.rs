//! A recursive-descent parser over the lexer's tokens.

use std::ops::Range;

use crate::lexer::{Token, tokenize};
use crate::{Document, Enum, EnumValue, Field, Function, Requiredness, Service, Struct, SyntaxError, Type, Typedef};

/// The deepest nesting of container types, constants and field lists. It limits the parser's stack use.
pub const DEPTH_MAX: usize = 64;

type Parsed<T> = Result<T, SyntaxError>;

/// Parses the text of one `.thrift` file.
///
/// # Errors
/// Returns the first syntax error, with its line and column. Nesting deeper than [`DEPTH_MAX`] is an error.
pub fn parse(source: &str) -> Result<Document, SyntaxError> {
    let mut parser = Parser { source, tokens: tokenize(source)?, next: 0, depth: 0 };
    let mut document = Document::default();
    while *parser.peek(0) != Token::End {
        parser.definition(&mut document)?;
        parser.item_end()?;
    }
    Ok(document)
}

struct Parser<'a> {
    source: &'a str,
    tokens: Vec<(Token<'a>, Range<usize>)>,
    /// The index of the next token. It never moves past [`Token::End`].
    next: usize,
    depth: usize,
}

/// The grammar.
impl Parser<'_> {
    fn definition(&mut self, document: &mut Document) -> Parsed<()> {
        if self.eat_word("include") {
            document.includes.push(self.literal()?);
        } else if self.eat_word("cpp_include") {
            self.literal()?;
        } else if self.eat_word("namespace") {
            if !self.eat('*') {
                self.word("a language or `*`")?;
            }
            self.path("a namespace")?;
        } else if self.eat_word("const") {
            self.ty()?;
            self.word("a constant name")?;
            self.expect('=')?;
            self.constant()?;
        } else if self.eat_word("typedef") {
            document.typedefs.push(Typedef { ty: self.ty()?, name: self.word("a type name")? });
        } else if self.eat_word("enum") {
            document.enums.push(self.enumeration()?);
        } else if self.eat_word("struct") || self.eat_word("exception") {
            document.structs.push(self.structure(false)?);
        } else if self.eat_word("union") {
            document.structs.push(self.structure(true)?);
        } else if self.eat_word("service") {
            document.services.push(self.service()?);
        } else {
            return Err(self.expected("a definition such as `struct` or `service`"));
        }
        Ok(())
    }

    fn enumeration(&mut self) -> Parsed<Enum> {
        let name = self.word("an enum name")?;
        let mut values: Vec<EnumValue> = Vec::new();
        self.expect('{')?;
        while !self.eat('}') {
            let name = self.word("an enum member or `}`")?;
            let implicit = values.last().map_or(0, |previous| previous.number.wrapping_add(1));
            let number = if self.eat('=') { i32::try_from(self.integer()?).unwrap_or(implicit) } else { implicit };
            values.push(EnumValue { name, number });
            self.item_end()?;
        }
        Ok(Enum { name, values })
    }

    fn structure(&mut self, is_union: bool) -> Parsed<Struct> {
        let name = self.word("a type name")?;
        self.eat_word("xsd_all");
        Ok(Struct { name, is_union, fields: self.fields('{', '}')? })
    }

    fn service(&mut self) -> Parsed<Service> {
        let name = self.word("a service name")?;
        let extends = if self.eat_word("extends") { Some(self.path("a service name")?) } else { None };
        let mut functions = Vec::new();
        self.expect('{')?;
        while !self.eat('}') {
            // `async` is the old spelling of `oneway`, unless it is the name of the return type.
            let oneway = self.eat_word("oneway") || (*self.peek(2) != Token::Symbol('(') && self.eat_word("async"));
            let result = self.ty()?;
            let name = self.word("a function name")?;
            let arguments = self.fields('(', ')')?;
            let throws = if self.eat_word("throws") { self.fields('(', ')')? } else { Vec::new() };
            functions.push(Function { name, oneway, result, arguments, throws });
            self.item_end()?;
        }
        Ok(Service { name, extends, functions })
    }

    fn fields(&mut self, open: char, close: char) -> Parsed<Vec<Field>> {
        let mut fields = Vec::new();
        let mut lowest_id: i16 = 0;
        self.expect(open)?;
        while !self.eat(close) {
            let explicit = if *self.peek(1) == Token::Symbol(':') || matches!(self.peek(0), Token::Integer(_)) {
                let id = self.integer()?;
                self.expect(':')?;
                id
            } else {
                0
            };
            // The compiler numbers a field with ID 0 like one without an ID, and generated code truncates larger IDs.
            let id = match explicit {
                0 => lowest_id.checked_sub(1).ok_or_else(|| self.error("field ID does not fit in 16 bits"))?,
                id => id as i16,
            };
            lowest_id = id.min(lowest_id);
            fields.push(self.field(id)?);
        }
        Ok(fields)
    }

    fn field(&mut self, id: i16) -> Parsed<Field> {
        let requiredness = if self.eat_word("required") {
            Requiredness::Required
        } else if self.eat_word("optional") {
            Requiredness::Optional
        } else {
            Requiredness::Default
        };
        let ty = self.ty()?;
        // A C++ reference has the same wire format as a value.
        self.eat('&');
        let name = self.word("a field name")?;
        if self.eat('=') {
            self.constant()?;
        }

        self.eat_word("xsd_optional");
        self.eat_word("xsd_nillable");
        if self.eat_word("xsd_attrs") {
            self.nested(|parser| parser.fields('{', '}'))?;
        }
        self.item_end()?;
        Ok(Field { id, name, requiredness, ty })
    }

    fn ty(&mut self) -> Parsed<Type> {
        let name = self.path("a type")?;
        self.cpp_type();
        let ty = match name.as_str() {
            "void" => Type::Void,
            "bool" => Type::Bool,
            "byte" | "i8" => Type::I8,
            "i16" => Type::I16,
            "i32" => Type::I32,
            "i64" => Type::I64,
            "double" => Type::Double,
            "string" => Type::String,
            "binary" => Type::Binary,
            "uuid" => Type::Uuid,
            "list" if self.eat('<') => Type::List(self.type_argument('>')?),
            "set" if self.eat('<') => Type::Set(self.type_argument('>')?),
            "map" if self.eat('<') => Type::Map(self.type_argument(',')?, self.type_argument('>')?),
            _ => Type::Named(name),
        };
        self.cpp_type();
        self.annotations()?;
        Ok(ty)
    }

    fn type_argument(&mut self, end: char) -> Parsed<Box<Type>> {
        let ty = self.nested(Self::ty)?;
        self.expect(end)?;
        Ok(Box::new(ty))
    }

    fn cpp_type(&mut self) {
        if matches!((self.peek(0), self.peek(1)), (Token::Word("cpp_type"), Token::Literal(_))) {
            self.next += 2;
        }
    }

    fn constant(&mut self) -> Parsed<()> {
        if self.eat('[') {
            while !self.eat(']') {
                self.nested(Self::constant)?;
                self.separator();
            }
        } else if self.eat('{') {
            while !self.eat('}') {
                self.nested(Self::constant)?;
                self.expect(':')?;
                self.nested(Self::constant)?;
                self.separator();
            }
        } else if matches!(self.peek(0), Token::Integer(_) | Token::Float | Token::Literal(_)) {
            self.next += 1;
        } else {
            let name = self.path("a value")?;
            // The compiler reads `e-5` as a number.
            let (next, range) = &self.tokens[self.next];
            let is_exponent = matches!(next, Token::Integer(_)) && self.source[..range.start].ends_with(['e', 'E']);
            self.next += usize::from(name.len() == 1 && is_exponent);
        }
        Ok(())
    }

    fn annotations(&mut self) -> Parsed<()> {
        if self.eat('(') {
            while !self.eat(')') {
                self.word("an annotation or `)`")?;
                if self.eat('=') {
                    self.literal()?;
                }
                self.separator();
            }
        }
        Ok(())
    }

    /// Skips the optional annotations and separator after a definition, field, function or enum member.
    fn item_end(&mut self) -> Parsed<()> {
        self.annotations()?;
        self.separator();
        Ok(())
    }

    fn separator(&mut self) {
        if !self.eat(',') {
            self.eat(';');
        }
    }

    /// Reads a dotted name. Whitespace around the dots is allowed.
    fn path(&mut self, what: &str) -> Parsed<String> {
        let mut path = self.word(what)?;
        loop {
            if self.eat('.') {
                path.push('.');
            }
            if !path.ends_with('.') {
                return Ok(path);
            }
            path.push_str(&self.word("a name after `.`")?);
        }
    }
}

/// Token handling.
impl<'a> Parser<'a> {
    fn peek(&self, ahead: usize) -> &Token<'a> {
        self.tokens.get(self.next + ahead).map_or(&Token::End, |(token, _)| token)
    }

    fn eat_token(&mut self, token: &Token<'_>) -> bool {
        let is_next = self.peek(0) == token;
        self.next += usize::from(is_next);
        is_next
    }

    fn eat(&mut self, symbol: char) -> bool {
        self.eat_token(&Token::Symbol(symbol))
    }

    fn eat_word(&mut self, word: &str) -> bool {
        self.eat_token(&Token::Word(word))
    }

    fn expect(&mut self, symbol: char) -> Parsed<()> {
        if self.eat(symbol) { Ok(()) } else { Err(self.expected(&format!("`{symbol}`"))) }
    }

    fn word(&mut self, what: &str) -> Parsed<String> {
        let Token::Word(word) = *self.peek(0) else { return Err(self.expected(what)) };
        self.next += 1;
        Ok(word.to_owned())
    }

    fn literal(&mut self) -> Parsed<String> {
        let Token::Literal(text) = self.peek(0).clone() else { return Err(self.expected("a quoted string")) };
        self.next += 1;
        Ok(text)
    }

    fn integer(&mut self) -> Parsed<i64> {
        let value = match self.peek(0) {
            Token::Integer(value) => *value,
            // Apache Thrift reads these two words as integers.
            Token::Word("false") => 0,
            Token::Word("true") => 1,
            _ => return Err(self.expected("an integer")),
        };
        self.next += 1;
        Ok(value)
    }

    fn nested<T>(&mut self, rule: fn(&mut Self) -> Parsed<T>) -> Parsed<T> {
        if self.depth == DEPTH_MAX {
            return Err(self.error(format!("nesting exceeds the limit of {DEPTH_MAX} levels")));
        }
        self.depth += 1;
        let parsed = rule(self);
        self.depth -= 1;
        parsed
    }

    fn expected(&self, what: &str) -> SyntaxError {
        let found = match &self.tokens[self.next] {
            (Token::End, _) => "the end of the file".to_owned(),
            (Token::Literal(_), _) => "a string".to_owned(),
            (_, range) => format!("`{}`", &self.source[range.clone()]),
        };
        self.error(format!("expected {what}, found {found}"))
    }

    /// An error at the next token.
    fn error(&self, message: impl Into<String>) -> SyntaxError {
        SyntaxError::new(self.source, self.tokens[self.next].1.start, message)
    }
}
