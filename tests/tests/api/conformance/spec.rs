//! Parses the operation and option tables in docs/reference/semantics.md. These tables determine
//! which requests the model accepts.

use super::step::{Keyspace, KeyspaceKind, Op, RequestOption, Transport};
use std::collections::BTreeMap;

/// A Markdown table, with cells keyed by row and column name.
type Table = BTreeMap<(String, String), String>;

pub(crate) struct Spec {
    operations: Table,
    options: Table,
}

impl Spec {
    /// Parses the specification, and checks that the size of each table matches the operations and
    /// options that the generator supports.
    pub(crate) fn read() -> Self {
        let page = tests::sources::read_workspace_file("docs/reference/semantics.md");
        let operations = parse_table(&page, "## Operations by keyspace kind");
        let options = parse_table(&page, "## Options by operation");
        assert_eq!(
            operations.len(),
            Op::SPECIFIED.len() * (KeyspaceKind::ALL.len() + Transport::ALL.len())
        );
        assert_eq!(options.len(), Op::SPECIFIED.len() * RequestOption::ALL.len());
        Self { operations, options }
    }

    pub(crate) fn transports(&self, op: Op) -> Vec<Transport> {
        let has_call = |it: &Transport| !look_up_cell(&self.operations, op, it.name()).is_empty();
        Transport::ALL.into_iter().filter(has_call).collect()
    }

    pub(crate) fn allows(&self, op: Op, keyspace: &Keyspace) -> bool {
        match look_up_cell(&self.operations, op, keyspace.kind.name()) {
            "yes" => true,
            "no" => false,
            "groups" => keyspace.has_groups,
            other => panic!("unrecognized cell {other:?} in the operations table"),
        }
    }

    pub(crate) fn accepts(
        &self,
        op: Op,
        option: RequestOption,
        transport: Transport,
        kind: KeyspaceKind,
    ) -> bool {
        look_up_cell(&self.options, op, option.name()).split(", ").all(|word| match word {
            "yes" | "no-op" => option != RequestOption::RequestId || transport != Transport::Kvctl,
            "no" | "automatic" => false,
            "HTTP" | "gRPC" => word == transport.name(),
            "linearizable" => kind == KeyspaceKind::Linearizable,
            other => panic!("unrecognized cell {other:?} in the options table"),
        })
    }
}

fn look_up_cell<'a>(table: &'a Table, op: Op, column: &str) -> &'a str {
    &table[&(op.name(), column.to_owned())]
}

fn parse_table(page: &str, heading: &str) -> Table {
    let lines = page.split_once(heading).unwrap().1.lines();
    let lines = lines.skip_while(|it| !it.starts_with('|')).take_while(|it| it.starts_with('|'));
    let rows: Vec<Vec<&str>> =
        lines.map(|line| line[1..line.len() - 1].split('|').map(str::trim).collect()).collect();
    let mut table = Table::new();
    for row in &rows[2..] {
        for (column, cell) in rows[0].iter().zip(row).skip(1) {
            table.insert((row[0].to_owned(), (*column).to_owned()), (*cell).to_owned());
        }
    }
    table
}
