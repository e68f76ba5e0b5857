%% Lists what an installed RabbitMQ and all its plugins offer, without a running broker. Prints JSON.
%%
%%   surface.escript HOME    HOME has the folders `plugins` and `escript`
-mode(compile).

main([Home]) ->
    code:add_paths(filelib:wildcard(Home ++ "/plugins/*/ebin")),
    logger:set_primary_config(level, none),
    Modules = [attributes(File) || File <- filelib:wildcard(Home ++ "/plugins/rabbit*/ebin/*.beam")],
    io:put_chars(json:encode(#{
        keys => keys(Home),
        routes => routes(Modules),
        exchange_types => exchange_types(Modules),
        commands => commands(load_tools(Home) ++ [Module || {Module, _} <- Modules])
    })).

attributes(File) ->
    {ok, {Module, [{attributes, Attributes}]}} = beam_lib:chunks(File, [attributes]),
    {Module, Attributes}.

%% Each key of rabbitmq.conf, with its types.
keys(Home) ->
    {_, Mappings, _} = cuttlefish_schema:files(filelib:wildcard(Home ++ "/plugins/*/priv/schema/*.schema")),
    maps:from_list([{iolist_to_binary(lists:join(".", cuttlefish_mapping:variable(Mapping))),
                     [iolist_to_binary(io_lib:format("~0p", [Type])) || Type <- cuttlefish_mapping:datatype(Mapping)]}
                    || Mapping <- Mappings]).

%% Each path below /api, with its methods.
routes(Modules) ->
    maps:from_list([{list_to_binary(Path), methods(Handler, Options) -- [<<"HEAD">>, <<"OPTIONS">>]}
                    || {Module, Attributes} <- Modules,
                       lists:member(rabbit_mgmt_extension, proplists:append_values(behaviour, Attributes)),
                       {Path, Handler, Options} <- Module:dispatcher()]).

methods(Handler, Options) ->
    {module, Handler} = code:ensure_loaded(Handler),
    case erlang:function_exported(Handler, allowed_methods, 2) of
        true ->
            {_, Request, State} = Handler:init(#{headers => #{}, bindings => #{}, method => <<"GET">>}, Options),
            element(1, Handler:allowed_methods(Request, State));
        false -> [<<"GET">>]
    end.

exchange_types(Modules) ->
    lists:usort([Type || {_, Attributes} <- Modules,
                         {_, Step} <- proplists:append_values(rabbit_boot_step, Attributes),
                         {mfa, {rabbit_registry, register, [exchange, Type, _]}} <- Step]).

%% Unpacks the code of the command line tools into the working directory, and returns its modules.
load_tools(Home) ->
    {ok, Sections} = escript:extract(Home ++ "/escript/rabbitmqctl", []),
    {ok, Files} = zip:extract(proplists:get_value(archive, Sections)),
    code:add_paths(lists:usort([filename:dirname(File) || File <- Files])),
    [list_to_atom(filename:basename(File, ".beam")) || File <- Files, filename:extension(File) =:= ".beam"].

%% Each command of each tool, with its own options and their types.
commands(Modules) ->
    maps:from_list([{iolist_to_binary([atom_to_list(Scope), " ", snake_case(Name)]), maps:from_list(optional(Module, switches, []))}
                    || Module <- Modules,
                       {match, [Tool, Name]} <- [re:run(atom_to_list(Module), "CLI\\.(\\w+)\\.Commands\\.(\\w+)Command$",
                                                        [{capture, all_but_first, binary}])],
                       Scope <- optional(Module, scopes, [binary_to_atom(snake_case(Tool))])]).

optional(Module, Function, Default) ->
    {module, Module} = code:ensure_loaded(Module),
    case erlang:function_exported(Module, Function, 0) of
        true -> Module:Function();
        false -> Default
    end.

snake_case(Name) ->
    string:lowercase(re:replace(Name, "(?<=.)[A-Z]", "_&", [global, {return, binary}])).
