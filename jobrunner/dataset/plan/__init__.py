"""The logical plan of a dataset, and what is known about it before it runs.

    graph            Node, the terms in which a node describes itself, and traversals
    nodes            the operations
    lineage          a node's columns: their types, and their origins in its inputs
    type_rules       the types of results
    schemas          the schema of each node, with errors for wrong names and types
    inferred_types   which of those types were guessed from CSV text
    column_metadata  the Arrow metadata that a result's columns inherit
    hints            the filters that reach each source
    filter_digests   digests of the filters, which later runs compare
    sorted_limits    the order in which a limit sees rows that were sorted
    estimates        upper bounds on the size of a node

An analysis asks what a node says about itself (`graph.Node`). Only rules and the choice of operators test its class.
"""
