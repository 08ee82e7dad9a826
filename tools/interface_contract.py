"""An import-linter contract under which sibling packages import only each other's `__init__`."""

from importlinter import Contract, ContractCheck, fields, output


class InterfaceContract(Contract):
    """Forbids each child of ``container`` to import a module inside another child."""

    container = fields.StringField()

    def check(self, graph, verbose):  # noqa: ARG002 -- import-linter passes it by name
        children = graph.find_children(self.container)
        owners = {module: child for child in children for module in graph.find_descendants(child)}
        violations = sorted(
            f"{importer} -> {module}"
            for module, owner in owners.items()
            for importer in graph.find_modules_that_directly_import(module)
            if (child := owners.get(importer, importer)) in children and child != owner
        )
        return ContractCheck(kept=not violations, metadata={"violations": violations})

    def render_broken_contract(self, check):
        for violation in check.metadata["violations"]:
            output.print_error(violation)
