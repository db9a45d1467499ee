//! The syntax tree: a text whose substitutions are still open.

use std::sync::Arc;

use crate::source::Span;
use crate::value::{Ordered, Path, Value};

/// All definitions of one field or list item, the earliest first. A later definition replaces
/// earlier ones or merges with them; sometimes only the values of substitutions tell which of the
/// two.
///
/// A plain value or a list replaces everything before it, so it is always the first definition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stack {
    /// Identifies the stack while its document is resolved.
    pub(crate) id: usize,
    pub(crate) definitions: Vec<Definition>,
}

#[derive(Clone, Debug)]
pub(crate) enum Definition {
    Plain(Value),
    List(Items),
    Fields(Fields),
    Expression(Expression),
}

/// A list literal.
#[derive(Clone, Debug)]
pub(crate) struct Items {
    pub(crate) span: Span,
    pub(crate) stacks: Vec<Stack>,
}

/// An object literal, or several that were merged.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fields {
    pub(crate) span: Span,
    pub(crate) by_key: Ordered<FieldStack>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct FieldStack {
    pub(crate) key_span: Span,
    pub(crate) stack: Stack,
}

/// A value that contains substitutions.
#[derive(Clone, Debug)]
pub(crate) struct Expression {
    /// Identifies the expression while its document is resolved.
    pub(crate) id: usize,
    pub(crate) span: Span,
    pub(crate) pieces: Vec<Piece>,
    pub(crate) role: Role,
}

/// PartKind an expression defines in its stack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// The whole value of a field.
    Whole,
    /// A part of a concatenated object, `${base} { … }`. It must be an object itself.
    PartOfObject,
    /// An item added with `+=`.
    Append,
}

#[derive(Clone, Debug)]
pub(crate) enum Piece {
    Text(String),
    Space(String),
    Items(Items),
    Substitution(Substitution),
}

/// `${path}` or `${?path}`.
#[derive(Clone, Debug)]
pub(crate) struct Substitution {
    pub(crate) span: Span,
    pub(crate) target: Target,
    pub(crate) optional: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Target {
    Path(Path),
    /// The earlier definitions of the same stack: `+=` inside a list, where paths cannot lead.
    Below,
}

impl Stack {
    pub(crate) fn of(definition: Definition) -> Stack {
        Stack { id: 0, definitions: vec![definition] }
    }

    /// Adds a later definition.
    pub(crate) fn push(&mut self, definition: Definition) {
        match (self.definitions.last_mut(), definition) {
            (Some(Definition::Fields(below)), Definition::Fields(fields)) => below.merge(fields),
            (Some(Definition::Expression(below)), Definition::Expression(expression))
                if below.role == Role::Append && expression.role == Role::Append =>
            {
                below.append(expression);
            }
            (_, definition @ (Definition::Plain(_) | Definition::List(_))) => {
                self.definitions.clear();
                self.definitions.push(definition);
            }
            (_, definition) => self.definitions.push(definition),
        }
    }

    /// Whether the first `below` definitions replace everything that other places define.
    pub(crate) fn is_closed(&self, below: usize) -> bool {
        let lowest = self.definitions[..below].first();
        matches!(lowest, Some(Definition::Plain(_) | Definition::List(_)))
    }
}

impl Fields {
    pub(crate) fn at(span: Span) -> Fields {
        Fields { span, by_key: Ordered::default() }
    }

    pub(crate) fn stack(&self, key: &str) -> Option<&Stack> {
        self.by_key.get(key).map(|field| &field.stack)
    }

    fn stack_mut(&mut self, key: &Arc<str>, key_span: &Span) -> &mut Stack {
        let field = self.by_key.get_or_insert_with(key, FieldStack::default);
        field.key_span = key_span.clone();
        &mut field.stack
    }

    /// Adds definitions of a path and creates the objects on the way.
    pub(crate) fn put(&mut self, path: &[Arc<str>], key_span: &Span, definitions: Vec<Definition>) {
        let (last, way) = path.split_last().expect("a path has at least one key");
        let mut fields = self;
        for key in way {
            fields = fields.stack_mut(key, key_span).fields_on_top(key_span);
        }
        let stack = fields.stack_mut(last, key_span);
        for definition in definitions {
            stack.push(definition);
        }
    }

    fn merge(&mut self, over: Fields) {
        self.span = over.span;
        for (key, field) in over.by_key.into_entries() {
            let stack = self.stack_mut(&key, &field.key_span);
            for definition in field.stack.definitions {
                stack.push(definition);
            }
        }
    }
}

impl Stack {
    fn fields_on_top(&mut self, span: &Span) -> &mut Fields {
        if !matches!(self.definitions.last(), Some(Definition::Fields(_))) {
            self.definitions.push(Definition::Fields(Fields::at(span.clone())));
        }
        match self.definitions.last_mut() {
            Some(Definition::Fields(fields)) => fields,
            _ => unreachable!("fields have just been put on top"),
        }
    }
}

impl Expression {
    /// `a += 1`, `a += 2` is `a = ${?a} [1, 2]`, so a long sequence of additions costs no more than
    /// a list.
    fn append(&mut self, more: Expression) {
        let added = more.pieces.into_iter().filter_map(|piece| match piece {
            Piece::Items(items) => Some(items),
            _ => None,
        });
        for items in added {
            match self.pieces.last_mut() {
                Some(Piece::Items(own)) => own.stacks.extend(items.stacks),
                _ => self.pieces.push(Piece::Items(items)),
            }
        }
    }

    /// The substitution, if it is the whole expression.
    pub(crate) fn as_substitution(&self) -> Option<&Substitution> {
        match self.pieces.as_slice() {
            [Piece::Substitution(substitution)] => Some(substitution),
            _ => None,
        }
    }
}
