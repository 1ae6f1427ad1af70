"""The ``torch.distributed`` backend that ``dunlin run --strategy`` installs in an unmodified script.

It uses the group of `dunlin.join` for membership, transactions and transport. The script's ranks and world size never
change, because it has divided its data and computed its schedules from them. A failed rank is left out of the
collectives, and its share of the data is skipped.

The modules, in import order:

- `settings`: the flags of ``dunlin run``
- `connection`: joins the group
- `training`: tracks the script's models, optimizers and progress, and saves them
- `job`: runs collectives in transactions, and ends the job
- `process_group`: the collectives of ``torch.distributed``
- `swaps`: keeps weights that the script has swapped in out of an average
- `compression`, `local_sgd`: the strategies that replace the all-reduce of ``DistributedDataParallel``
- `checkpoint`, `accelerate_state`: checkpoints that lack a failed rank
- `backend`: connects all of these to PyTorch
- `__main__`: runs the script
"""
