//! Replaces substitutions by values.
//!
//! Fields are evaluated lazily. `${a.b}` looks at `b` in all definitions of `a`, from the last to
//! the first, and at nothing else in them. So an object may refer to its own fields, and a value
//! that is hidden by a later one is never evaluated.
//!
//! `active` lists the expressions that are being evaluated. A substitution that leads back to one of
//! them means the value that the field had before, as in `path = ${path} [x]`: the search goes on
//! below the active definition. If nothing is below, or if an object would contain itself, that is
//! a cycle: an error for `${a}`, nothing for `${?a}`.
//!
//! Each expression is evaluated once and cached, so that all substitutions see the same value.

use std::rc::Rc;
use std::sync::Arc;

use crate::HoconError;
use crate::limits::{Budget, Limits, Weight};
use crate::source::Span;
use crate::syntax::{Definition, Expression, Fields, Piece, Role, Stack, Substitution, Target};
use crate::value::{Kind, Object, Ordered, Value, numbered};

pub(crate) fn resolve(root: &mut Stack, limits: &Limits) -> Result<Value, HoconError> {
    let mut numbering = Numbering::default();
    numbering.assign(root);
    let mut resolver = Resolver {
        root,
        budget: Budget::new(limits),
        depth_max: limits.depth(),
        evaluated: vec![None; numbering.expressions],
        active: Vec::new(),
        nesting: 0,
    };
    let places = vec![Place::Stack { stack: root, below: root.definitions.len() }];
    match resolver.merge_places(places, 1) {
        Ok(Some(value)) => Ok(value),
        Ok(None) => Ok(Value::object()),
        Err(Halt::Error(error) | Halt::Cycle { error, .. }) => Err(error),
    }
}

/// Numbers all stacks and expressions of a document.
#[derive(Default)]
struct Numbering {
    stacks: usize,
    expressions: usize,
}

impl Numbering {
    fn assign(&mut self, stack: &mut Stack) {
        stack.id = self.stacks;
        self.stacks += 1;
        for definition in &mut stack.definitions {
            match definition {
                Definition::Plain(_) => {}
                Definition::List(items) => items.stacks.iter_mut().for_each(|it| self.assign(it)),
                Definition::Fields(fields) => {
                    fields.by_key.iter_mut().for_each(|(_, field)| self.assign(&mut field.stack));
                }
                Definition::Expression(expression) => {
                    expression.id = self.expressions;
                    self.expressions += 1;
                    for piece in &mut expression.pieces {
                        if let Piece::Items(items) = piece {
                            items.stacks.iter_mut().for_each(|it| self.assign(it));
                        }
                    }
                }
            }
        }
    }
}

struct Resolver<'a> {
    root: &'a Stack,
    budget: Budget,
    depth_max: usize,
    /// Values of expressions by their number.
    evaluated: Vec<Option<Rc<Evaluated>>>,
    /// Expressions that are being evaluated, the outermost first.
    active: Vec<Active<'a>>,
    nesting: usize,
}

/// An evaluated expression.
struct Evaluated {
    value: Option<Value>,
    weight: Weight,
}

/// One of the places that define a value together.
enum Place<'a> {
    /// The first `below` definitions of a stack.
    Stack { stack: &'a Stack, below: usize },
    /// An evaluated expression.
    Value(Value),
}

enum Layer<'a> {
    Fields(&'a Fields),
    Object(Span, Object),
}

/// Why the evaluation stops.
enum Halt {
    Error(HoconError),
    /// The active expression with this index depends on itself.
    Cycle {
        active: usize,
        error: HoconError,
    },
}

impl From<HoconError> for Halt {
    fn from(error: HoconError) -> Halt {
        Halt::Error(error)
    }
}

type Resolved<T> = Result<T, Halt>;

impl<'a> Resolver<'a> {
    /// Evaluates the value that `places` define together, the latest first. None if all of them are
    /// undefined.
    fn merge_places(&mut self, places: Vec<Place<'a>>, depth: usize) -> Resolved<Option<Value>> {
        let mut layers = Vec::new();
        let mut lowest = None;
        for place in places {
            let done = match place {
                Place::Value(value) => add_layer(&mut layers, &mut lowest, value),
                Place::Stack { stack, below } => {
                    self.collect_layers(stack, below, depth, &mut layers, &mut lowest)?
                }
            };
            if done {
                break;
            }
        }
        if layers.is_empty() { Ok(lowest) } else { self.merge(layers, depth).map(Some) }
    }

    /// Collects the definitions of a stack. Returns whether earlier ones are hidden.
    fn collect_layers(
        &mut self,
        stack: &'a Stack,
        below: usize,
        depth: usize,
        layers: &mut Vec<Layer<'a>>,
        lowest: &mut Option<Value>,
    ) -> Resolved<bool> {
        if let Some(active) = self.active_at(stack, &[])
            && self.active[active].definition < below
        {
            return Err(self.cycle(active));
        }
        for index in (0..below).rev() {
            self.count_steps(1)?;
            match &stack.definitions[index] {
                Definition::Fields(fields) => layers.push(Layer::Fields(fields)),
                Definition::Expression(expression) => {
                    if let Some(value) = self.expression(stack, index, expression, depth)?
                        && add_layer(layers, lowest, value)
                    {
                        return Ok(true);
                    }
                }
                // The objects above hide this list, so undefined substitutions in it do no harm.
                _ if !layers.is_empty() => return Ok(true),
                Definition::Plain(value) => {
                    self.budget.spend(&Weight::of(value), &value.span)?;
                    *lowest = Some(value.clone());
                    return Ok(true);
                }
                Definition::List(items) => {
                    let list = self.items(&items.stacks, depth)?;
                    *lowest = Some(Value::new(Kind::List(list), items.span.clone()));
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn items(&mut self, stacks: &'a [Stack], depth: usize) -> Resolved<Vec<Value>> {
        let mut list = Vec::new();
        for stack in stacks {
            let place = Place::Stack { stack, below: stack.definitions.len() };
            list.extend(self.nested(vec![place], depth)?);
        }
        Ok(list)
    }

    /// Merges objects, the latest first.
    fn merge(&mut self, layers: Vec<Layer<'a>>, depth: usize) -> Resolved<Value> {
        let span = layers.first().map_or_else(Span::default, Layer::span);
        let mut by_key: Ordered<(Span, Vec<Place<'a>>)> = Ordered::default();
        for layer in layers.into_iter().rev() {
            self.count_steps(layer.len())?;
            layer.spread(&mut by_key);
        }
        self.budget.spend(&Weight::value(), &span)?;
        let mut object = Object::default();
        for (key, (key_span, mut places)) in by_key.into_entries() {
            places.reverse();
            if let Some(value) = self.nested(places, depth)? {
                self.budget.spend(&Weight::key(&key), &key_span)?;
                object.put(&key, key_span, value);
            }
        }
        Ok(Value::new(Kind::Object(object), span))
    }

    /// Evaluates a value inside another.
    fn nested(&mut self, places: Vec<Place<'a>>, depth: usize) -> Resolved<Option<Value>> {
        self.nest()?;
        let value = self.merge_places(places, depth + 1);
        self.nesting -= 1;
        value
    }
}

impl<'a> Layer<'a> {
    fn span(&self) -> Span {
        match self {
            Layer::Fields(fields) => fields.span.clone(),
            Layer::Object(span, _) => span.clone(),
        }
    }

    fn len(&self) -> usize {
        match self {
            Layer::Fields(fields) => fields.by_key.len(),
            Layer::Object(_, object) => object.len(),
        }
    }

    /// Adds each field to the places of its key, the earliest first.
    fn spread(self, by_key: &mut Ordered<(Span, Vec<Place<'a>>)>) {
        match self {
            Layer::Fields(fields) => {
                for (key, field) in fields.by_key.iter() {
                    let places = by_key.get_or_insert_with(key, Default::default);
                    places.0 = field.key_span.clone();
                    let below = field.stack.definitions.len();
                    places.1.push(Place::Stack { stack: &field.stack, below });
                }
            }
            Layer::Object(_, object) => {
                for (key, key_span, value) in object.into_parts() {
                    let places = by_key.get_or_insert_with(&key, Default::default);
                    places.0 = key_span;
                    places.1.push(Place::Value(value));
                }
            }
        }
    }
}

/// Adds a value to the merged ones and returns whether the search ends. It ends at anything but an
/// object: that is the value if no object lies above it, and hidden otherwise.
fn add_layer(layers: &mut Vec<Layer<'_>>, lowest: &mut Option<Value>, value: Value) -> bool {
    match value.kind {
        Kind::Object(object) => {
            layers.push(Layer::Object(value.span, object));
            false
        }
        kind => {
            if layers.is_empty() {
                *lowest = Some(Value::new(kind, value.span));
            }
            true
        }
    }
}

/// Nested evaluations of expressions and values. Each of them takes a few frames of the call stack.
const NESTING_MAX: usize = 160;

/// An expression that is being evaluated.
struct Active<'a> {
    stack: &'a Stack,
    definition: usize,
    /// The path to the wanted part of its value; empty for all of it.
    rest: Vec<Arc<str>>,
    /// The substitution in it that is being followed.
    substitution: Option<&'a Substitution>,
}

impl<'a> Resolver<'a> {
    /// The earliest active expression of a stack that is evaluated for the same part.
    fn active_at(&self, stack: &Stack, rest: &[Arc<str>]) -> Option<usize> {
        let mut lowest: Option<usize> = None;
        for (index, active) in self.active.iter().enumerate() {
            let is_lower =
                || lowest.is_none_or(|at| active.definition < self.active[at].definition);
            if active.stack.id == stack.id && active.rest == rest && is_lower() {
                lowest = Some(index);
            }
        }
        lowest
    }

    fn enter(&mut self, active: Active<'a>) -> Resolved<()> {
        self.active.push(active);
        self.nest()
    }

    fn leave(&mut self) {
        self.active.pop();
        self.nesting -= 1;
    }

    /// The error that an active expression depends on itself, with the paths of the cycle.
    fn cycle(&self, active: usize) -> Halt {
        const SHOWN_MAX: usize = 8;
        let substitutions: Vec<&Substitution> =
            self.active[active..].iter().filter_map(|active| active.substitution).collect();
        let mut paths: Vec<String> = substitutions.iter().map(|it| it.describe()).collect();
        paths.extend(paths.first().cloned());
        if paths.len() > SHOWN_MAX {
            paths.splice(SHOWN_MAX - 2..paths.len() - 1, ["…".to_owned()]);
        }
        let span = substitutions.last().map_or_else(Span::default, |it| it.span.clone());
        let message = format!("this substitution leads back to itself: {}", paths.join(" → "));
        let error = HoconError::unresolved(&span, message)
            .help("a value can contain its own earlier value, but not itself");
        Halt::Cycle { active, error }
    }

    fn nest(&mut self) -> Resolved<()> {
        self.nesting += 1;
        self.count_steps(1)?;
        if self.nesting <= NESTING_MAX {
            return Ok(());
        }
        let expected = format!("at most {NESTING_MAX} values that wait for each other");
        Err(HoconError::limit(&self.here(), expected, "one more").into())
    }

    fn count_steps(&mut self, steps: usize) -> Resolved<()> {
        let here = self.active.iter().rev().find_map(|active| active.substitution);
        let nowhere = Span::default();
        Ok(self
            .budget
            .count_steps(steps, here.map_or(&nowhere, |substitution| &substitution.span))?)
    }

    /// The place of the substitution that is being followed.
    fn here(&self) -> Span {
        let substitution = self.active.iter().rev().find_map(|active| active.substitution);
        substitution.map_or_else(Span::default, |substitution| substitution.span.clone())
    }
}

impl Substitution {
    /// The number of keys in its path.
    fn level(&self) -> usize {
        match &self.target {
            Target::Path(path) => path.as_slice().len(),
            Target::Below => 0,
        }
    }

    fn describe(&self) -> String {
        match &self.target {
            Target::Path(path) => crate::value::in_part(&path.to_string()),
            Target::Below => "the value before +=".to_owned(),
        }
    }
}

/// Whether a search goes on to earlier definitions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    On,
    /// A definition hides all earlier ones.
    Done,
}

/// The result of searching for a path.
struct Found<'a> {
    /// The latest first.
    places: Vec<Place<'a>>,
    /// The active expression that the search skipped.
    passed: Option<usize>,
    /// The number of keys after which the search ended at something other than an object.
    blocked: Option<usize>,
    /// One bit for each number of keys after which there was an object: a value that an object
    /// hides does not end the search. [`crate::Limits::DEPTH_MAX`] keeps the numbers below 128.
    objects: u128,
}

/// The value of a part of a substitution's target.
enum TargetPart {
    Value(Value),
    /// The target is not an object and has no parts.
    Blocked,
    Nothing,
}

impl<'a> Found<'a> {
    fn nothing() -> Found<'a> {
        Found { places: Vec::new(), passed: None, blocked: None, objects: 0 }
    }

    /// The part of `value` at the path `keys`, or how the search goes on without it. `value` lies
    /// `level` keys below the root.
    fn part_of<'v>(
        &mut self,
        value: &'v Value,
        keys: &[Arc<str>],
        level: usize,
    ) -> Result<&'v Value, Search> {
        let mut value = value;
        for (index, key) in keys.iter().enumerate() {
            let Kind::Object(object) = &value.kind else {
                return Err(self.block(level + index));
            };
            self.objects |= 1 << (level + index);
            value = object.get(key).ok_or(Search::On)?;
        }
        Ok(value)
    }

    fn add(&mut self, value: Value) -> Search {
        let is_object = matches!(value.kind, Kind::Object(_));
        self.places.push(Place::Value(value));
        if is_object { Search::On } else { Search::Done }
    }

    /// Ends the search at something other than an object, `level` keys below the root.
    fn block(&mut self, level: usize) -> Search {
        if self.objects >> level & 1 == 0 {
            self.blocked = Some(level);
        }
        Search::Done
    }
}

impl<'a> Resolver<'a> {
    /// All places that define the target of a substitution, or its part at `rest`.
    fn find(&mut self, substitution: &'a Substitution, rest: &[Arc<str>]) -> Resolved<Found<'a>> {
        let mut found = Found::nothing();
        match &substitution.target {
            // No value lies this deep.
            Target::Path(path) if path.as_slice().len() > self.depth_max => {}
            Target::Path(path) => {
                let keys: Vec<Arc<str>> = path.as_slice().iter().chain(rest).cloned().collect();
                if keys.len() > self.depth_max {
                    return Err(self.cycle(0));
                }
                let root = self.root;
                self.search(root, &keys, 0, &mut found)?;
            }
            Target::Below => {
                let active =
                    self.active.last().expect("a substitution belongs to an active expression");
                let (stack, below) = (active.stack, active.definition);
                found.places.push(Place::Stack { stack, below });
            }
        }
        Ok(found)
    }

    /// Searches for `keys` in a stack that lies `level` keys below the root.
    fn search(
        &mut self,
        stack: &'a Stack,
        keys: &[Arc<str>],
        level: usize,
        found: &mut Found<'a>,
    ) -> Resolved<Search> {
        self.count_steps(1 + stack.definitions.len())?;
        let Some((key, rest)) = keys.split_first() else {
            return Ok(self.search_whole(stack, found));
        };
        for index in (0..self.start(stack, keys, found)).rev() {
            let search = match &stack.definitions[index] {
                Definition::Plain(_) | Definition::List(_) => found.block(level),
                Definition::Fields(fields) => {
                    found.objects |= 1 << level;
                    match fields.stack(key) {
                        Some(inner) => self.search(inner, rest, level + 1, found)?,
                        None => Search::On,
                    }
                }
                Definition::Expression(expression) => {
                    self.search_expression(stack, index, expression, keys, (level, found))?
                }
            };
            if search == Search::Done {
                return Ok(Search::Done);
            }
        }
        Ok(Search::On)
    }

    /// The path ends at this stack. If an expression of the stack is active, the substitution means
    /// the value before it.
    fn search_whole(&mut self, stack: &'a Stack, found: &mut Found<'a>) -> Search {
        let mut below = stack.definitions.len();
        if let Some(active) = self.active_at(stack, &[]) {
            below = self.active[active].definition;
            found.passed = Some(active);
        }
        if below > 0 {
            found.places.push(Place::Stack { stack, below });
        }
        if stack.is_closed(below) { Search::Done } else { Search::On }
    }

    /// The number of definitions to search: all of them, unless the substitution belongs to one of
    /// them. Then it means the value before that definition.
    fn start(&self, stack: &Stack, keys: &[Arc<str>], found: &mut Found<'a>) -> usize {
        let last = self.active.len().saturating_sub(1);
        if self.active.last().is_some_and(|active| active.stack.id == stack.id) {
            found.passed = Some(last);
            return self.active[last].definition;
        }
        let contains_active = |definition: &Definition| match definition {
            Definition::Fields(fields) => {
                fields.stack(&keys[0]).is_some_and(|inner| self.is_active_within(inner, &keys[1..]))
            }
            _ => false,
        };
        stack
            .definitions
            .iter()
            .rposition(contains_active)
            .map_or(stack.definitions.len(), |at| at + 1)
    }

    /// Whether `keys` lead to an active expression in a stack.
    fn is_active_within(&self, stack: &Stack, keys: &[Arc<str>]) -> bool {
        if keys.is_empty() {
            return self.active_at(stack, &[]).is_some();
        }
        self.active.last().is_some_and(|active| active.stack.id == stack.id)
            || stack.definitions.iter().any(|definition| match definition {
                Definition::Fields(fields) => fields
                    .stack(&keys[0])
                    .is_some_and(|inner| self.is_active_within(inner, &keys[1..])),
                _ => false,
            })
    }

    /// The path goes on inside the value of an expression. If that is a single substitution, only
    /// the wanted part of its target is evaluated.
    fn search_expression(
        &mut self,
        stack: &'a Stack,
        index: usize,
        expression: &'a Expression,
        keys: &[Arc<str>],
        (level, found): (usize, &mut Found<'a>),
    ) -> Resolved<Search> {
        let lazy = expression.as_substitution().filter(|_| self.evaluated[expression.id].is_none());
        let Some(substitution) = lazy else {
            if let Some(active) = self.active_at(stack, &[])
                && self.active[active].definition <= index
            {
                found.passed = Some(active);
                return Ok(Search::On);
            }
            let evaluated = self.evaluate_once(stack, index, expression)?;
            let Some(whole) = &evaluated.value else {
                return Ok(Search::On);
            };
            return match found.part_of(whole, keys, level) {
                Ok(part) => {
                    self.budget.spend(&Weight::of(part), &expression.span)?;
                    Ok(found.add(part.clone()))
                }
                Err(search) => Ok(search),
            };
        };
        if let Some(active) = self.active_at(stack, keys)
            && self.active[active].definition <= index
        {
            found.passed = Some(active);
            return Ok(Search::On);
        }
        let rest = keys.to_vec();
        self.enter(Active { stack, definition: index, rest, substitution: Some(substitution) })?;
        let part = self.part(substitution, keys);
        self.leave();
        Ok(match part? {
            TargetPart::Value(value) => {
                found.objects |= ((1 << keys.len()) - 1) << level;
                found.add(value)
            }
            TargetPart::Blocked => found.block(level),
            TargetPart::Nothing => Search::On,
        })
    }

    /// Evaluates a part of a substitution's target.
    fn part(&mut self, substitution: &'a Substitution, keys: &[Arc<str>]) -> Resolved<TargetPart> {
        let own = self.active.len() - 1;
        let mut blocked = None;
        let outcome = self.find(substitution, keys).and_then(|found| {
            blocked = found.blocked;
            self.merge_places(found.places, 1)
        });
        match outcome {
            Ok(Some(value)) => Ok(TargetPart::Value(value)),
            // A search that ends above the target only means that the target is undefined.
            Ok(None) if blocked.is_some_and(|level| level >= substitution.level()) => {
                Ok(TargetPart::Blocked)
            }
            Ok(None) => Ok(TargetPart::Nothing),
            Err(Halt::Cycle { active, .. }) if substitution.optional && active <= own => {
                Ok(TargetPart::Nothing)
            }
            Err(halt) => Err(halt),
        }
    }
}

/// An evaluated piece of an expression.
enum Part<'a> {
    Text(&'a str),
    Space(&'a str),
    /// A list literal, or the value of a substitution.
    Value(Value),
    /// `${?path}` without a value.
    Nothing,
}

impl<'a> Resolver<'a> {
    /// The value of an expression; None if all of it is undefined.
    fn expression(
        &mut self,
        stack: &'a Stack,
        index: usize,
        expression: &'a Expression,
        depth: usize,
    ) -> Resolved<Option<Value>> {
        let evaluated = self.evaluate_once(stack, index, expression)?;
        self.budget.spend(&evaluated.weight, &expression.span)?;
        if depth - 1 + evaluated.weight.depth > self.depth_max {
            let expected = format!("at most {} values inside each other", self.depth_max);
            return Err(HoconError::limit(&expression.span, expected, "more").into());
        }
        Ok(evaluated.value.clone())
    }

    fn evaluate_once(
        &mut self,
        stack: &'a Stack,
        index: usize,
        expression: &'a Expression,
    ) -> Resolved<Rc<Evaluated>> {
        if let Some(evaluated) = &self.evaluated[expression.id] {
            return Ok(Rc::clone(evaluated));
        }
        self.enter(Active { stack, definition: index, rest: Vec::new(), substitution: None })?;
        let value = self.evaluate(expression);
        self.leave();
        let value = value?;
        let weight = value.as_ref().map_or_else(Weight::default, Weight::of);
        let evaluated = Rc::new(Evaluated { value, weight });
        self.evaluated[expression.id] = Some(Rc::clone(&evaluated));
        Ok(evaluated)
    }

    fn evaluate(&mut self, expression: &'a Expression) -> Resolved<Option<Value>> {
        let value = if let Some(substitution) = expression.as_substitution() {
            self.substitution(substitution)?
        } else {
            let mut parts = Vec::with_capacity(expression.pieces.len());
            for piece in &expression.pieces {
                parts.push(match piece {
                    Piece::Text(text) => Part::Text(text),
                    Piece::Space(space) => Part::Space(space),
                    Piece::Items(items) => {
                        let list = self.items(&items.stacks, 1)?;
                        Part::Value(Value::new(Kind::List(list), items.span.clone()))
                    }
                    Piece::Substitution(substitution) => {
                        self.substitution(substitution)?.map_or(Part::Nothing, Part::Value)
                    }
                });
            }
            self.join(parts, &expression.span)?
        };
        match value {
            Some(value) if expression.role == Role::PartOfObject => {
                as_object(value, expression).map(Some)
            }
            value => Ok(value),
        }
    }

    fn substitution(&mut self, substitution: &'a Substitution) -> Resolved<Option<Value>> {
        let own = self.active.len() - 1;
        self.active[own].substitution = Some(substitution);
        let mut passed = None;
        let outcome = self.find(substitution, &[]).and_then(|found| {
            passed = found.passed;
            self.merge_places(found.places, 1)
        });
        match outcome {
            Ok(Some(value)) => Ok(Some(value)),
            Ok(None) if substitution.optional => Ok(None),
            Ok(None) => {
                Err(passed
                    .map_or_else(|| undefined(substitution).into(), |active| self.cycle(active)))
            }
            Err(Halt::Cycle { active, .. }) if substitution.optional && active <= own => Ok(None),
            Err(halt) => Err(halt),
        }
    }

    /// Concatenates lists to a list, objects to an object, anything else to a string.
    fn join(&mut self, parts: Vec<Part<'a>>, span: &Span) -> Resolved<Option<Value>> {
        let has = |wanted: fn(&Kind) -> bool| {
            parts.iter().any(|part| matches!(part, Part::Value(value) if wanted(&value.kind)))
        };
        let defined = |part: &&Part<'_>| !matches!(part, Part::Nothing | Part::Space(_));
        if has(|kind| matches!(kind, Kind::List(_))) {
            join_lists(parts, span).map(Some)
        } else if has(|kind| matches!(kind, Kind::Object(_))) {
            join_objects(parts, span).map(Some)
        } else {
            match parts.iter().filter(defined).count() {
                0 => Ok(None),
                _ => self.join_texts(parts, span).map(Some),
            }
        }
    }

    fn join_texts(&mut self, parts: Vec<Part<'a>>, span: &Span) -> Resolved<Value> {
        let pieces = parts.iter().filter(|part| !matches!(part, Part::Nothing)).count();
        let mut text = String::new();
        for part in parts {
            let more = match &part {
                Part::Text(text) | Part::Space(text) => text,
                Part::Nothing => "",
                Part::Value(value) if pieces == 1 => return Ok(value.clone().with_span(span)),
                Part::Value(value) if value.is_null() => "null",
                Part::Value(value) => value.as_str()?,
            };
            // Counted before the text is built: a text that doubles a few dozen times does not fit
            // into memory.
            self.budget.spend(&Weight::text(more), span)?;
            text.push_str(more);
        }
        Ok(Value::new(Kind::String(text), span.clone()))
    }
}

fn join_lists(parts: Vec<Part<'_>>, span: &Span) -> Resolved<Value> {
    let mut list = Vec::new();
    for part in parts {
        match part {
            Part::Nothing | Part::Space(_) => {}
            Part::Text(text) => {
                return Err(cannot_concatenate("a list", &Value::string(text), span));
            }
            Part::Value(value) => match value.kind {
                Kind::List(items) => list.extend(items),
                Kind::Object(ref object) => match numbered(object) {
                    Some(items) => list.extend(items.into_iter().cloned()),
                    None => return Err(cannot_concatenate("a list", &value, span)),
                },
                _ => return Err(cannot_concatenate("a list", &value, span)),
            },
        }
    }
    Ok(Value::new(Kind::List(list), span.clone()))
}

fn join_objects(parts: Vec<Part<'_>>, span: &Span) -> Resolved<Value> {
    let mut joined = Value::object();
    for part in parts {
        match part {
            Part::Nothing | Part::Space(_) => {}
            Part::Text(text) => {
                return Err(cannot_concatenate("an object", &Value::string(text), span));
            }
            Part::Value(value) if matches!(value.kind, Kind::Object(_)) => joined.overlay(value),
            Part::Value(value) => return Err(cannot_concatenate("an object", &value, span)),
        }
    }
    Ok(joined.with_span(span))
}

fn as_object(value: Value, expression: &Expression) -> Resolved<Value> {
    match value.kind {
        Kind::Object(_) => Ok(value),
        _ => Err(cannot_concatenate("an object", &value, &expression.span)),
    }
}

fn cannot_concatenate(with: &str, value: &Value, span: &Span) -> Halt {
    let expected = format!("{with} to put together with {with}");
    HoconError::malformed(span, expected, value.describe()).into()
}

fn undefined(substitution: &Substitution) -> HoconError {
    let path = substitution.describe();
    HoconError::unresolved(&substitution.span, format!("nothing is defined at {path}"))
        .help(format!("${{?{path}}} stands for nothing where nothing is defined"))
}
