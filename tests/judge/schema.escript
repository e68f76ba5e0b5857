%% Asks the schemas of RabbitMQ's plugins about rabbitmq.conf, without a running broker. Prints JSON.
%%
%%   schema.escript PLUGINS            each key, with its types
%%   schema.escript PLUGINS FILE...    whether RabbitMQ accepts each file
-mode(compile).

main([Plugins | Files]) ->
    code:add_paths(filelib:wildcard(Plugins ++ "/*/ebin")),
    logger:set_primary_config(level, none),
    Names = "/{rabbit,rabbitmq_management,rabbitmq_mqtt,rabbitmq_stomp,rabbitmq_prometheus}-*/priv/schema/*.schema",
    Schema = {_, Mappings, _} = cuttlefish_schema:files(filelib:wildcard(Plugins ++ Names)),
    Answer = case Files of
        [] -> [describe(Mapping) || Mapping <- Mappings];
        _ -> [accepts(Schema, File) || File <- Files]
    end,
    io:put_chars(json:encode(Answer)).

describe(Mapping) ->
    Key = lists:join(".", cuttlefish_mapping:variable(Mapping)),
    [iolist_to_binary(Key), [text(Type) || Type <- cuttlefish_mapping:datatype(Mapping)]].

text(Term) ->
    iolist_to_binary(io_lib:format("~0p", [Term])).

accepts(Schema, File) ->
    try
        is_list(cuttlefish_generator:map(Schema, cuttlefish_conf:file(File)))
    catch
        _:_ -> false
    end.
