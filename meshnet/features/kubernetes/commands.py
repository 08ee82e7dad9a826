"""``meshnet kubernetes``: prints the manifests of the Kubernetes add-on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from meshnet.cli.group import CommandGroup
from meshnet.cli.help_text import DocumentedCommand
from meshnet.errors import ConfigError
from meshnet.features.cni import BIN_DIR, CONF_DIR
from meshnet.features.kubernetes import manifest as manifests
lazy from meshnet.features.kubernetes.manifest_options import (
    convert_node_options,
    list_node_settings,
)


class _ManifestCommand(DocumentedCommand):
    """A command whose help also lists the node options that it accepts."""

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(ctx, formatter)
        with formatter.section("Node options"):
            formatter.write_dl(list_node_settings())


def _deployment_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for name, metavar, default, text in reversed(
        (
            ("--image", "IMAGE", manifests.DEFAULT_IMAGE, "Container image."),
            ("--image-pull-secret", "NAME", None, "Secret with the registry's credentials."),
            ("--cni-bin-dir", "DIR", str(BIN_DIR), "The hosts' directory of CNI plugins."),
            ("--cni-conf-dir", "DIR", str(CONF_DIR), "The hosts' CNI configuration directory."),
        )
    ):
        option = click.option(name, metavar=metavar, default=default, show_default=True, help=text)
        command = option(command)
    return command


@click.group(cls=CommandGroup)
def kubernetes() -> None:
    """Deploy meshnet as the pod network of a Kubernetes cluster.

    Examples:
      $ meshnet kubernetes manifest --image IMAGE | kubectl apply -f -

    Manual:
      docs/guides/kubernetes.md
    """


@kubernetes.command(
    cls=_ManifestCommand,
    context_settings={"ignore_unknown_options": True},
    options_metavar="[OPTIONS] [NODE OPTIONS]",
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[PEER]...")
@_deployment_options
@click.option(
    "--namespace",
    metavar="NAME",
    help="Namespace, which the manifest creates unless it is a built-in one.  "
    f"[default: {manifests.NAMESPACE}, or {manifests.CLEANUP_NAMESPACE} with --cleanup]",
)
@click.option("--cleanup", is_flag=True, help="Print the manifest that cleans up all hosts.")
@click.option(
    "--admission-policy",
    is_flag=True,
    help="Print the policy that lets each pod change only its own Node's status "
    "(Kubernetes 1.30 or later).",
)
def manifest(
    arguments: tuple[str, ...],
    namespace: str | None,
    cleanup: bool,
    admission_policy: bool,
    **options: Any,
) -> None:
    """Print the add-on's manifest, for `kubectl apply -f -`.

    Node options become variables of the container. The cluster's nodes find each other; a PEER is a
    host outside the cluster.

    To uninstall, delete the add-on, then apply the output of --cleanup with the same image and CNI
    directories.

    Examples:
      $ meshnet kubernetes manifest --image registry.example/meshnet:TAG
      # meshnet as the pod network of a cluster. …
      $ meshnet kubernetes manifest --image IMAGE --cleanup | kubectl apply -f -

    Manual:
      docs/guides/kubernetes.md#manifest-options
    """
    if cleanup and arguments:
        raise click.UsageError("--cleanup takes no node options")
    if namespace is None:
        namespace = manifests.CLEANUP_NAMESPACE if cleanup else manifests.NAMESPACE
    try:
        deployment = manifests.Deployment(namespace=namespace, **options)
        if admission_policy:
            if cleanup or arguments or deployment != manifests.Deployment(namespace=namespace):
                raise click.UsageError("--admission-policy takes no option but --namespace")
            text = manifests.render_admission_policy(deployment)
        elif cleanup:
            text = manifests.render_cleanup(deployment)
        else:
            text = manifests.render_add_on(deployment, convert_node_options(arguments))
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    click.echo(text, nl=False)
