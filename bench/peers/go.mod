module peers

go 1.26.8
