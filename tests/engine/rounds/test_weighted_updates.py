"""``peer_weighting="updates"``: the average of federated learning."""

import pytest
import torch

from dfl_unlearn import ForgetRequest, LocalSteps, PeerData, SimulationConfig, simulate


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.Adam])
@pytest.mark.parametrize("gone", [None, 1])
def test_on_the_complete_graph_it_is_the_average_by_rows(optimizer, gone):
    draws = torch.Generator().manual_seed(0)
    parts = [
        (torch.randn(n, 4, generator=draws), torch.arange(n) % 3) for n in (5, 9, 30)
    ]
    data = PeerData.from_tensors(parts, test=parts[0], num_classes=3)
    if gone is not None:
        data = data.without(ForgetRequest.whole_peer(gone).resolve(data))
        del parts[gone]
    local = LocalSteps(steps=4, batch_size=None, optimizer=optimizer, weight_decay=0.1)
    config = SimulationConfig.plain(
        rounds=3, local=local, peer_weighting="updates", dtype="float64"
    )
    run = simulate("complete", data, torch.nn.Linear(4, 3), config)

    shared = run.record.initial[0]
    rows = [shared.clone().requires_grad_() for _ in parts]
    steppers = [optimizer([row], lr=0.1, weight_decay=0.1) for row in rows]
    sizes = torch.tensor([len(y) for _, y in parts]).double()
    for _ in range(3):
        for row, stepper, (x, y) in zip(rows, steppers, parts, strict=True):
            row.data.copy_(shared)
            for _ in range(4):
                stepper.zero_grad()
                scores = x.double() @ row[:12].view(3, 4).T + row[12:]
                torch.nn.functional.cross_entropy(scores, y).backward()
                stepper.step()
        shared = sizes / sizes.sum() @ torch.stack(rows).detach()
    assert float((run.state.params - shared).abs().max()) < 1e-12
