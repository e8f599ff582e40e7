//! Regular expression search without backtracking, including lookahead and lookbehind.
//!
//! A pattern compiles to a Thompson automaton. Every lookaround is an automaton of its own that runs once over the whole name
//! (a lookahead from right to left) and yields the positions at which it holds. A search therefore visits each state at most once
//! per character, and [`COST_MAX`] bounds the number of states.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use fancy_regex::{Assertion, Expr, LookAround};
use regex::Regex;

/// Budget of one pattern, counted after its repetitions are expanded. A literal character costs 1.
const COST_MAX: usize = 32_768;
/// Cost of a branch, a character class or an assertion: many of these can be active at one position.
const BRANCH_COST: usize = 32;
/// Additional cost of each distinct character class or assertion, which has to be compiled.
const COMPILE_COST: usize = 128;
/// Index of the state in which every automaton of a pattern ends.
const ACCEPT: usize = 0;

/// Reason why a pattern cannot be searched in bounded time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsupported {
    #[error(
        "backreferences, atomic groups, possessive quantifiers, conditionals and recursion are not supported, because they \
         need backtracking; rewrite the pattern without them"
    )]
    Backtracking,
    #[error("the pattern is too large; use fewer alternatives or smaller repetition counts")]
    TooLarge,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Accept,
    Literal { literal: char, next: usize },
    Class { atom: usize, next: usize },
    Split(usize, usize),
    Require { condition: usize, next: usize },
}

/// A property of a position in the name.
#[derive(Clone, Copy, Debug)]
enum Condition {
    Start,
    End,
    /// Another assertion, such as `\b`.
    Atom(usize),
    Look {
        start: usize,
        ahead: bool,
        negated: bool,
    },
}

/// A character class or an assertion, which the `regex` crate evaluates. It is compiled on first use.
#[derive(Clone, Debug)]
struct Atom {
    source: String,
    /// The regular expression, and a bit for each ASCII character that it matches.
    compiled: OnceLock<Option<(Regex, u128)>>,
}

impl Atom {
    fn compiled(&self) -> Option<&(Regex, u128)> {
        let compile = || {
            let regex = Regex::new(&self.source).ok()?;
            let members = (0..128u8).filter(|byte| is_member(&regex, char::from(*byte)));
            let ascii = members.fold(0u128, |bits, byte| bits | (1 << byte));
            Some((regex, ascii))
        };
        self.compiled.get_or_init(compile).as_ref()
    }

    fn contains(&self, character: char) -> bool {
        match self.compiled() {
            Some((_, ascii)) if character.is_ascii() => (ascii >> u32::from(character)) & 1 == 1,
            Some((regex, _)) => is_member(regex, character),
            None => false,
        }
    }
}

fn is_member(class: &Regex, character: char) -> bool {
    class.is_match(character.encode_utf8(&mut [0; 4]))
}

/// A compiled pattern.
#[derive(Clone, Debug, Default)]
pub(super) struct Automaton {
    states: Vec<State>,
    start: usize,
    /// A lookaround comes after the conditions that it contains.
    conditions: Vec<Condition>,
    atoms: Vec<Atom>,
}

impl Automaton {
    /// Compiles a parsed pattern.
    pub fn new(expr: &Expr) -> Result<Self, Unsupported> {
        let mut compiler = Compiler::default();
        compiler.push(State::Accept, 0)?;
        compiler.automaton.start = compiler.compile(expr, ACCEPT, false)?;
        Ok(compiler.automaton)
    }

    /// Returns whether the pattern has no lookaround and no assertion other than `^` and `$`.
    pub fn is_plain(&self) -> bool {
        let mut conditions = self.conditions.iter();
        conditions.all(|condition| matches!(condition, Condition::Start | Condition::End))
    }

    /// Returns whether the pattern occurs in `name`.
    pub fn search(&self, name: &str) -> bool {
        let characters: Vec<char> = name.chars().collect();
        let positions = 0..=characters.len();
        let mut search = Search {
            automaton: self,
            characters: &characters,
            holds: Vec::with_capacity(self.conditions.len()),
            visited: vec![0; self.states.len()],
            step: 0,
        };
        for condition in &self.conditions {
            let holds = match *condition {
                Condition::Start => positions.clone().map(|at| at == 0).collect(),
                Condition::End => positions.clone().map(|at| at == characters.len()).collect(),
                Condition::Atom(atom) => {
                    let regex = self.atoms[atom].compiled().map(|(regex, _)| regex);
                    let found = regex.iter().flat_map(|regex| regex.find_iter(name));
                    let found: Vec<usize> = found.map(|found| found.start()).collect();
                    let offsets = name.char_indices().map(|(at, _)| at).chain([name.len()]);
                    offsets.map(|at| found.binary_search(&at).is_ok()).collect()
                }
                Condition::Look {
                    start,
                    ahead,
                    negated,
                } => {
                    let ends = search.run(start, ahead).into_iter();
                    ends.map(|matched| matched != negated).collect()
                }
            };
            search.holds.push(holds);
        }
        search.run(self.start, false).contains(&true)
    }
}

/// The working memory of one search.
struct Search<'a> {
    automaton: &'a Automaton,
    characters: &'a [char],
    /// For each condition evaluated so far, whether it holds at each position.
    holds: Vec<Vec<bool>>,
    /// For each state, the step in which it was last visited.
    visited: Vec<usize>,
    step: usize,
}

impl Search<'_> {
    /// Runs one automaton from every position at once, and returns for each position whether a match ends there.
    fn run(&mut self, start: usize, backwards: bool) -> Vec<bool> {
        let length = self.characters.len();
        let mut ends = vec![false; length + 1];
        let (mut active, mut following) = (Vec::new(), Vec::new());
        for consumed in 0..=length {
            let (at, index) = if backwards {
                (length - consumed, (length - consumed).checked_sub(1))
            } else {
                (consumed, Some(consumed))
            };
            let character = index.and_then(|index| self.characters.get(index)).copied();
            self.step += 1;
            active.push(start);
            while let Some(state) = active.pop() {
                if std::mem::replace(&mut self.visited[state], self.step) == self.step {
                    continue;
                }
                match self.automaton.states[state] {
                    State::Accept => ends[at] = true,
                    State::Split(first, second) => active.extend([first, second]),
                    State::Require { condition, next } if self.holds[condition][at] => {
                        active.push(next);
                    }
                    State::Literal { literal, next } if character == Some(literal) => {
                        following.push(next);
                    }
                    State::Class { atom, next }
                        if character.is_some_and(|c| self.automaton.atoms[atom].contains(c)) =>
                    {
                        following.push(next);
                    }
                    State::Require { .. } | State::Literal { .. } | State::Class { .. } => {}
                }
            }
            std::mem::swap(&mut active, &mut following);
        }
        ends
    }
}

#[derive(Default)]
struct Compiler {
    automaton: Automaton,
    atoms: BTreeMap<String, usize>,
    cost: usize,
}

impl Compiler {
    fn charge(&mut self, cost: usize) -> Result<(), Unsupported> {
        self.cost += cost;
        if self.cost > COST_MAX {
            return Err(Unsupported::TooLarge);
        }
        Ok(())
    }

    fn push(&mut self, state: State, cost: usize) -> Result<usize, Unsupported> {
        self.charge(cost)?;
        self.automaton.states.push(state);
        Ok(self.automaton.states.len() - 1)
    }

    fn atom(&mut self, expr: &Expr) -> Result<usize, Unsupported> {
        let mut source = String::new();
        expr.to_str(&mut source, 0);
        if let Some(known) = self.atoms.get(&source) {
            return Ok(*known);
        }
        self.charge(COMPILE_COST)?;
        let atom = self.automaton.atoms.len();
        self.atoms.insert(source.clone(), atom);
        let compiled = OnceLock::new();
        self.automaton.atoms.push(Atom { source, compiled });
        Ok(atom)
    }

    fn require(&mut self, condition: Condition, next: usize) -> Result<usize, Unsupported> {
        self.automaton.conditions.push(condition);
        let condition = self.automaton.conditions.len() - 1;
        self.push(State::Require { condition, next }, BRANCH_COST)
    }

    /// Adds the states that match `expr` and then continue at `next`. Returns the first of them.
    fn compile(&mut self, expr: &Expr, next: usize, backwards: bool) -> Result<usize, Unsupported> {
        match expr {
            Expr::Empty => self.charge(1).map(|()| next),
            Expr::Group(child) => self.compile(child, next, backwards),
            Expr::Literal { val, casei } => {
                let mut characters = last_first(val.chars(), backwards).into_iter();
                characters.try_fold(next, |next, literal| {
                    if !casei {
                        return self.push(State::Literal { literal, next }, 1);
                    }
                    let val = literal.to_string();
                    let atom = self.atom(&Expr::Literal { val, casei: true })?;
                    self.push(State::Class { atom, next }, 1)
                })
            }
            Expr::Any { .. } | Expr::Delegate { .. } => {
                let atom = self.atom(expr)?;
                self.push(State::Class { atom, next }, BRANCH_COST)
            }
            Expr::Concat(children) => {
                let mut children = last_first(children.iter(), backwards).into_iter();
                children.try_fold(next, |next, child| self.compile(child, next, backwards))
            }
            Expr::Alt(children) => {
                let mut start = None;
                for child in children {
                    let branch = self.compile(child, next, backwards)?;
                    start = Some(match start {
                        Some(others) => self.push(State::Split(branch, others), BRANCH_COST)?,
                        None => branch,
                    });
                }
                Ok(start.unwrap_or(next))
            }
            Expr::Repeat { child, lo, hi, .. } => self.repeat(child, (*lo, *hi), next, backwards),
            Expr::Assertion(Assertion::StartText) => self.require(Condition::Start, next),
            Expr::Assertion(Assertion::EndText) => self.require(Condition::End, next),
            Expr::Assertion(Assertion::EndTextIgnoreTrailingNewlines { crlf }) => {
                let spelled = if *crlf {
                    r"(?=[\r\n]*\z)"
                } else {
                    r"(?=\n*\z)"
                };
                let tree = Expr::parse_tree(spelled).map_err(|_| Unsupported::Backtracking)?;
                self.compile(&tree.expr, next, backwards)
            }
            Expr::Assertion(_) => {
                let atom = self.atom(expr)?;
                self.require(Condition::Atom(atom), next)
            }
            Expr::LookAround(child, kind) => {
                let ahead = matches!(kind, LookAround::LookAhead | LookAround::LookAheadNeg);
                let negated = matches!(kind, LookAround::LookAheadNeg | LookAround::LookBehindNeg);
                let start = self.compile(child, ACCEPT, ahead)?;
                let look = Condition::Look {
                    start,
                    ahead,
                    negated,
                };
                self.require(look, next)
            }
            _ => Err(Unsupported::Backtracking),
        }
    }

    fn repeat(
        &mut self,
        child: &Expr,
        (least, most): (usize, usize),
        next: usize,
        backwards: bool,
    ) -> Result<usize, Unsupported> {
        // Even a repetition that adds no state has a cost, so nested counts cannot make compilation slow.
        self.charge(1)?;
        let mut start = next;
        if most == usize::MAX {
            start = self.push(State::Split(next, next), BRANCH_COST)?;
            let body = self.compile(child, start, backwards)?;
            self.automaton.states[start] = State::Split(body, next);
        } else {
            for _ in least..most {
                let body = self.compile(child, start, backwards)?;
                start = self.push(State::Split(body, next), BRANCH_COST)?;
            }
        }
        (0..least).try_fold(start, |next, _| self.compile(child, next, backwards))
    }
}

/// Orders the elements of a sequence for compilation, which begins with the one that a search reaches last.
fn last_first<T>(elements: impl DoubleEndedIterator<Item = T>, backwards: bool) -> Vec<T> {
    if backwards {
        elements.collect()
    } else {
        elements.rev().collect()
    }
}
