"""Sums what accounts and their users have used, and keeps them within their limits.

    report = await service.account_sums.report(scope, "user", prices)
    await service.limit_gate.admit(bill, terms, permit_id)
    ...  # Propose the entry that counts the answer.
    service.limit_gate.give_back(bill, terms, permit_id)

There is no counter. Each shard has the sums of its own contexts (`state/shard/accounts.py`), and
`sums.py` adds them up. `gate.py` also counts the questions whose entries are under way, in memory.
`limits.py` has the arithmetic, and is pure.
"""
