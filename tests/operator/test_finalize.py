"""An upgrade can be rolled back until a person or `finalizeAfter` ends it."""

import pytest

from context_operator.resources import names
from support.kubernetes.operator_runner import Operator, Run

HOUR_S = 3600


async def upgrade(operator: Operator) -> None:
    """Roll to a version with revision 2."""
    operator.wish(image="image:2")
    template = operator.kubernetes.get("StatefulSet", "apps", "demo")["spec"]["template"]
    await operator.reconcile()
    operator.cluster.world.revisions[template["metadata"]["annotations"][names.RESTART_HASH]] = 2
    await operator.rest(3)


async def wait(operator: Operator, hours: float) -> None:
    operator.seconds += hours * HOUR_S
    await operator.reconcile()
    await operator.reconcile()


def test_an_upgrade_waits_for_a_person_and_says_how_to_end_it(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(image="image:1")
        await operator.rest(3)
        assert operator.condition("UpgradeFinalized")["status"] == "True"
        await upgrade(operator)
        await wait(operator, 10_000)
        pending = operator.condition("UpgradeFinalized")
        assert (pending["status"], operator.cluster.world.level) == ("False", 1)
        assert "-n apps demo-0 -c node -- contextstore cluster finalize`" in pending["message"]
        assert operator.events().count(("UpgradeNotFinalized", pending["message"])) == 1

        operator.cluster.world.level = 2
        await operator.reconcile()
        assert operator.condition("UpgradeFinalized")["status"] == "True"
        assert operator.events()[-1][0] == "UpgradeFinalized"

    run(check)


@pytest.mark.slow
def test_the_operator_ends_an_upgrade_in_time_unless_it_is_rolled_back(run: Run) -> None:
    async def check(operator: Operator) -> None:
        world = operator.cluster.world
        operator.wish(image="image:1", updateStrategy={"finalizeAfter": "72h"})
        await operator.rest(3)
        await upgrade(operator)
        operator.seconds += 73 * HOUR_S
        operator.wish(image="image:1")
        await operator.rest(3)
        assert (operator.condition("UpgradeFinalized")["status"], world.level) == ("True", 1)

        await upgrade(operator)
        await wait(operator, 71)
        assert (
            "the operator does it at 2030-01-07"
            in operator.condition("UpgradeFinalized")["message"]
        )
        assert world.level == 1
        await wait(operator, 1)
        assert (world.level, operator.status["featureLevel"]) == (2, 2)

    run(check)


def test_the_old_image_is_refused_after_finalizing_before_a_pod_stops(run: Run) -> None:
    async def check(operator: Operator) -> None:
        kubernetes = operator.kubernetes
        operator.wish(image="image:1")
        await operator.rest(3)
        await upgrade(operator)
        operator.cluster.world.level = 2
        await operator.restart()
        uids = [pod["metadata"]["uid"] for pod in kubernetes.all("Pod")]

        operator.wish(image="image:1")
        await operator.reconcile_for(30)

        assert operator.stall().startswith("ImageTooOld: The image image:1 supports only")
        assert operator.condition("Ready")["reason"] == "ImageTooOld"
        assert [pod["metadata"]["uid"] for pod in kubernetes.all("Pod")] == uids
        # Nor does a pod get it that restarts for another reason, even if no node responds.
        operator.cluster.silent = {0, 1, 2}
        await operator.reconcile()
        kubernetes.delete("Pod", "apps", "demo-1")
        await operator.reconcile()
        assert {pod["spec"]["containers"][0]["image"] for pod in kubernetes.all("Pod")} == {
            "image:2"
        }

        operator.cluster.silent = set()
        operator.wish(image="image:2")
        await operator.rest(3)
        assert not operator.stall()

    run(check)
