"""Handlers that report what accounts and their users have used, and erase an account."""

import heapq

from msgspec import UNSET

from context_node.admission.scheduler import in_slices
from context_node.base.security.key_format import Scope as Permission
from context_node.http import auth
from context_node.http.calls import DETAILS, REQUEST_ID, Call
from context_node.http.routing import HANDLER, READ, WRITE, Routes
from context_node.http.schema.accounts import (
    AccountErasureBody,
    AccountErasureResponse,
    AccountRow,
    AccountUsageBody,
    AccountUsageResponse,
)
from context_node.http.schema.bodies import TurnBody
from context_node.service.accounts.limits import COST_DIGITS, check_limits, quarter_of
from context_node.service.accounts.sums import Sum
from context_node.state.api.accounts import ACCOUNTS_LEVEL, Bill, Scope, Terms
from context_node.state.api.errors import InvalidRequest
from context_node.state.shard.accounts import END_OF_TIME, QUARTER_MS, Counts, Erased
from context_node.state.shard.ledger import DAY_MS
from context_windows.window.items import timestamp

routes = Routes("Usage", body_bytes_max=lambda _: 256 << 10, errors=(422,))


@routes.add("POST", "/v1/accounts/usage", READ, HANDLER)
async def get_account_usage(call: Call, body: AccountUsageBody) -> AccountUsageResponse:
    """Report the answers and tokens of accounts and their users, and what is left of limits.

    This counts the turns that have named an `account` or `limits`, also in chats that were deleted
    since. It changes nothing. A tenant's API key sees only that tenant's accounts.
    """
    check_limits(body.limits, body.prices)
    scope, sums = _scope(call, body), call.service.account_sums
    await call.service.feature_level.require(ACCOUNTS_LEVEL, "Accounts")
    totals = await sums.report(scope, None, body.prices)
    found = [] if body.by is None else await sums.report(scope, body.by, body.prices)
    heaviest = heapq.nsmallest(body.limit, found, key=_rank)
    bill = Bill(scope.prefix, scope.account or "", scope.user or "")
    total = totals[0] if totals else Sum("", "", Counts(), 0)
    return AccountUsageResponse(
        total=_row("total", total, body, scope),
        rows=await in_slices(_row(_name(row, body), row, body, scope) for row in heaviest),
        has_more=len(found) > body.limit,
        limits=await sums.statuses(bill, body.limits, body.prices) if body.limits else [],
    )


@routes.add("POST", "/v1/accounts/erasures", WRITE, HANDLER, is_audited=True, makes_room=True)
async def erase_account(call: Call, body: AccountErasureBody) -> AccountErasureResponse:
    """Permanently erase the usage of an account and of its users.

    Its chats stay. A retry is safe. The API key needs the scopes `read` and `write`.
    """
    auth.require(call.identity, Permission.READ, "The erasure of an account")
    erased = Erased(_prefix(call, body), account=str(body.account))
    details = call.request[DETAILS]
    details.subject, details.target = erased.subject, erased.prefix
    had_usage = await call.service.account_sums.erase(erased, call.actor())
    return AccountErasureResponse(call.request[REQUEST_ID], had_usage)


async def terms_of(call: Call, context_id: str, body: TurnBody) -> Terms | None:
    """Return who pays for a turn, or None if its request names neither an account nor limits."""
    if body.account is UNSET and not body.limits:
        return None
    check_limits(body.limits, body.prices)
    await call.service.feature_level.require(ACCOUNTS_LEVEL, "Accounts and limits")
    account = "" if body.account is UNSET else str(body.account)
    needs_prices = any(limit.unit == "cost" for limit in body.limits)
    prices = body.prices if needs_prices else {}
    return Terms(call.payer(context_id).prefix, account, body.limits, prices)


def _prefix(call: Call, body: AccountUsageBody | AccountErasureBody) -> str:
    if body.prefix and body.context_prefix:
        raise InvalidRequest("Give either prefix or context_prefix.", field="context_prefix")
    given = body.prefix or body.context_prefix or call.identity.prefix
    auth.check_context(call.identity, given)
    return call.payer(given).prefix if body.context_prefix else given


def _scope(call: Call, body: AccountUsageBody) -> Scope:
    end = END_OF_TIME
    if body.until is not None:
        if body.until < body.since:
            raise InvalidRequest("until must not be before since.", field="until")
        end = quarter_of(body.until)
        # Rounding down keeps two periods from sharing a quarter. But "until now" must have it.
        is_present = end == call.service.account_sums.now_ms() // QUARTER_MS
        if is_present and body.until.timestamp() * 1000 > end * QUARTER_MS:
            end += 1
    account = None if body.account is UNSET else str(body.account)
    user = None if body.user is UNSET else str(body.user)
    return Scope(_prefix(call, body), account, user, quarter_of(body.since), end)


def _rank(row: Sum) -> tuple[float, int, int, str, str]:
    return -row.cost, -row.counts.tokens, -row.counts.answers, row.name, row.tenant


def _name(row: Sum, body: AccountUsageBody) -> str:
    return timestamp(int(row.name) * DAY_MS)[:10] if body.by == "day" else row.name


def _row(name: str, row: Sum, body: AccountUsageBody, scope: Scope) -> AccountRow:
    return AccountRow(
        name,
        *row.counts,
        tokens=row.counts.tokens,
        cost=round(row.cost, COST_DIGITS) if body.prices else UNSET,
        prefix=row.tenant if row.tenant not in ("", scope.prefix) else UNSET,
    )
