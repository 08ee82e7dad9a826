"""The live view shows whether the mesh is locked, and the roles of its hosts."""

from playwright.sync_api import expect

from support.browser import expect_details, rows
from support.emulated_mesh import EmulatedMesh


def test_lock_and_roles_appear_once_the_mesh_is_locked(start_view, show):
    mesh = EmulatedMesh("shop", "n1", [("n1", "192.0.2.1", ""), ("n2", "192.0.2.2", "")], {})
    page = show(start_view(mesh), "view=list&rows=hosts")
    expect(rows(page)).to_have_count(2)
    expect(page.locator("#totals")).not_to_contain_text("locked")
    expect(page.get_by_role("columnheader", name="Role")).to_have_count(0)
    mesh.set_role("n1", "admin")
    mesh.set_role("n2", "member")
    expect(page.locator("#totals")).to_contain_text("locked")
    expect(rows(page)).to_contain_text(["admin", "member"])
    rows(page).first.locator("th button").click()
    expect_details(page, "Host, serving this page")
    expect(page.locator("#panel dl div:has(dt:text-is('Role')) dd")).to_have_text("admin")
